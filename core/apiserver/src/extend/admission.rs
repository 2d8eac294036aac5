//! Admission plugins.

use super::{Context, Projection};
use crate::request::{DeleteOptions, Write};
use async_trait::async_trait;
use luthier_object::{kinds::Kind, status::Result, tree::Tree};
use std::{fmt, ops::Deref};

/// A rule over creates, updates, deletions and connections, of any kinds.
///
/// For a rule over one Rust type, [`admit`](crate::Builder::admit) and
/// [`mutate`](crate::Builder::mutate) are shorter.
///
/// # Guarantees
/// All plugins mutate, then the kind's strategy validates, then all plugins validate. Nothing is
/// stored if one fails.
///
/// # Caveats
/// Plugins run again when a write loses to a concurrent one, and in a dry run.
#[async_trait]
pub trait Admission: Send + Sync + 'static {
    /// Returns the name by which a [`Position`] refers to this plugin.
    fn name(&self) -> &str;

    /// Returns whether the other methods are called for a write. It is asked for every write.
    fn applies(&self, cx: &Context, review: &Review<'_>) -> bool;

    /// Returns false if [`mutate`](Self::mutate) never does anything, so that it need not be
    /// called. It is asked once, at the start.
    #[doc(hidden)]
    fn mutates(&self) -> bool {
        true
    }

    /// Returns the same for [`validate`](Self::validate).
    #[doc(hidden)]
    fn validates(&self) -> bool {
        true
    }

    /// Changes the object, which is `None` for a deletion.
    ///
    /// # Errors
    /// The response to the client.
    async fn mutate(
        &self,
        _cx: &Context,
        _review: &Review<'_>,
        _new: Option<&mut Tree>,
        _reinvocation: &mut Reinvocation,
    ) -> Result<()> {
        Ok(())
    }

    /// Accepts or rejects the final object, which is `None` for a deletion.
    ///
    /// # Errors
    /// The response to the client.
    async fn validate(
        &self,
        _cx: &Context,
        _review: &Review<'_>,
        _new: Option<&Tree>,
    ) -> Result<()> {
        Ok(())
    }

    /// Checks an update as it was sent, before the field mask drops what it cannot change. It is
    /// called whatever [`applies`](Self::applies) returns.
    ///
    /// # Errors
    /// The response to the client.
    fn check_unmasked(&self, _review: &Review<'_>, _new: &Tree) -> Result<()> {
        Ok(())
    }
}

/// A [`Write`] under admission.
#[non_exhaustive]
pub struct Review<'a> {
    /// The user, operation, target and old object.
    pub write: Write<'a>,
    /// The kind of the new object: Binding for `pods/binding`, PodExecOptions for `pods/exec`.
    pub object_kind: &'a Kind,
    /// For a subresource such as `scale`, the kind that the client sent and the mapping to it. The
    /// old and the new object are still the whole parent.
    pub projection: Option<(&'a Kind, &'a dyn Projection)>,
    /// The options of a deletion.
    pub delete_options: Option<&'a DeleteOptions>,
}

impl Review<'_> {
    /// Returns whether the write must have no effect.
    pub fn is_dry_run(&self) -> bool {
        self.request.dry_run() || self.delete_options.is_some_and(|options| options.dry_run)
    }
}

impl<'a> From<Write<'a>> for Review<'a> {
    fn from(write: Write<'a>) -> Self {
        Self {
            object_kind: write.kind,
            projection: None,
            delete_options: None,
            write,
        }
    }
}

impl<'a> Deref for Review<'a> {
    type Target = Write<'a>;

    fn deref(&self) -> &Write<'a> {
        &self.write
    }
}

impl fmt::Debug for Review<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write.fmt(f)
    }
}

/// The state of mutating admission, which runs at most twice for one write.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Reinvocation {
    /// Whether this is the second pass.
    pub is_repeat: bool,
    /// Set by a plugin whose change the earlier plugins must see, such as an added container.
    pub is_requested: bool,
    /// Values that plugins keep from the first pass for the second, by type.
    pub state: http::Extensions,
}

/// The place of an admission plugin among the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// Directly before the plugin with this name, such as `PodSecurity`.
    Before(&'static str),
    /// Directly after the plugin with this name.
    After(&'static str),
}
