//! The rules of a stored kind.

use super::{Context, is_changed_outside};
use crate::{
    request::{DeleteOptions, Write},
    storage::Claims,
};
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};

/// The rules of one stored kind, or of a subresource that updates a part of it.
///
/// The server itself handles the name, UID, timestamps, resourceVersion, finalizers and
/// managedFields, and validates the metadata. Of a subresource's strategy it calls only
/// [`prepare`](Self::prepare), [`validate`](Self::validate) and [`warnings`](Self::warnings).
pub trait Strategy: Send + Sync + 'static {
    /// Sets the defaults that the schema cannot express. It runs before those of the schema, again
    /// after each change by admission, and must be idempotent.
    fn set_defaults(&self, _kind: &Kind, _object: &mut Tree) {}

    /// Sets the fields that the server owns, after mutating admission. A new object has its name and
    /// UID. `claims` are committed in one transaction with the object.
    ///
    /// # Errors
    /// The response to the client.
    fn prepare(
        &self,
        _cx: &Context,
        _write: &Write<'_>,
        _new: &mut Tree,
        _claims: &mut Claims,
    ) -> Result<()> {
        Ok(())
    }

    /// Returns the faults of `new`, on its own or as an update of `write.old`.
    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError>;

    /// Returns the warnings for a valid object.
    fn warnings(&self, _write: &Write<'_>, _new: &Tree) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether an update raises `metadata.generation`. By default, any change outside the
    /// metadata and a status subresource does, if the kind has generations.
    fn is_new_generation(&self, kind: &Kind, new: &Tree, old: &Tree) -> bool {
        kind.behaviour.generation && is_changed_outside(kind, new, old)
    }

    /// Returns the way in which an object is deleted.
    fn deletion(&self, _old: &Tree, _options: &DeleteOptions) -> Deletion {
        Deletion::Immediate
    }

    /// Returns whether something other than `metadata.finalizers` keeps a terminating object.
    fn is_held(&self, _object: &Tree) -> bool {
        false
    }

    /// Frees the claims of an object that is removed.
    fn release(&self, _cx: &Context, _old: &Tree, _claims: &mut Claims) {}
}

/// The way in which an object is deleted. Finalizers delay the removal in each case.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Deletion {
    /// The object is removed at once.
    Immediate,
    /// The object terminates for this many seconds. A deletion with 0 removes it.
    Graceful(i64),
    /// The first deletion only sets `deletionTimestamp`, and calls this function with the object and
    /// that time.
    Marked(fn(&mut Tree, &str)),
}
