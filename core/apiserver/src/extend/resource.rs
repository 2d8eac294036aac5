//! A served kind with all of its behaviour.

use super::{Context, Decoded, FieldMask, Handler, Strategy};
use crate::{
    key_order::sort_content,
    request::{Info, Policy, Write},
    storage::resource_of,
    tables::Printer,
    validation::{
        metadata,
        name::{self, Faults},
    },
};
use async_trait::async_trait;
use luthier_object::{
    body::{self, Validation},
    kinds::Kind,
    prune, schema,
    status::{FieldError, Result, Status},
    tree::Tree,
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::Semaphore;

/// One version of a kind, with its strategy, subresources and columns.
#[derive(Clone)]
#[must_use]
pub struct Resource {
    pub(crate) kind: Arc<Kind>,
    pub(crate) backend: Backend,
    /// The `GROUP/PLURAL` under which the objects are stored.
    pub(crate) collection: Arc<str>,
    /// The version in which objects are written.
    pub(crate) stored: Arc<Kind>,
    /// `None` if every stored object can be served as it is.
    pub(crate) converter: Option<Arc<dyn Converter>>,
    /// The bytes of stored objects that reads may still hand to the converter.
    pub(crate) conversion_room: Arc<Semaphore>,
    /// Objects of a lower revision may be of another version or schema, and are converted on read
    /// even if `kind` is the storage version.
    pub(crate) current_since: u64,
    /// Whether the schemas that earlier starts have recorded for an embedder's kind are discarded.
    pub(crate) replaces_schema: bool,
    /// The revision at which the watches of the previous definition end.
    pub(crate) defined_at: u64,
    /// Versions that are not served. Objects may be stored in them, and admission rules may name them.
    pub(crate) unserved: Vec<Arc<Self>>,
    pub(crate) mask: FieldMask,
    /// Whether the strategies are those of a built-in kind.
    pub(crate) is_builtin: bool,
    /// Whether a create drops the status.
    pub(crate) clears_status: bool,
    /// Validates `metadata.name`.
    pub(crate) name_rule: fn(&str) -> Faults,
    pub(crate) subresources: Vec<(String, Subresource)>,
    pub(crate) printer: Printer,
    /// The propagation of a deletion that names none; `None` if the garbage collector's finalizers
    /// are never set.
    pub(crate) propagation: Option<Policy>,
    /// The warning for a deletion that names no propagation.
    pub(crate) propagation_warning: Option<&'static str>,
    /// Whether a new object without a name or a `generateName` is named by a UUID.
    pub(crate) has_default_name: bool,
    /// The time after its last write at which an object expires.
    pub(crate) ttl: Option<Duration>,
    pub(crate) redaction: Option<&'static Redaction>,
    /// The recent creates of a kind that controllers make from templates. Its defaults must depend
    /// on nothing but the body, and not on the name.
    pub(crate) decoded: Option<Arc<Decoded>>,
}

/// A list or watch that returns only a part of each object, under a permission of its own.
pub(crate) struct Redaction {
    /// The field selector that requests it. It combines with no other term, because that would
    /// reveal the value of an omitted field.
    pub(crate) selector: &'static str,
    /// The subresource as which it is authorized.
    pub(crate) subresource: &'static str,
    /// Removes the omitted fields.
    pub(crate) reduce: fn(&mut Tree),
}

#[derive(Clone)]
pub(crate) enum Backend {
    Stored(Arc<dyn Strategy>),
    Computed(Arc<dyn Handler>),
}

/// The behaviour of a path below an object.
#[derive(Clone)]
#[non_exhaustive]
pub enum Subresource {
    /// Reads the object, and updates the part in the mask under a strategy of its own, like `status`.
    Part(FieldMask, Arc<dyn Strategy>),
    /// Reads and updates the object through an object of another kind, like `scale`. The strategy is
    /// that of the object itself.
    Projection(Arc<Kind>, Arc<dyn Projection>),
    /// Receives an object of this kind by POST, like `eviction`.
    Action(Arc<Kind>, Arc<dyn Handler>),
    /// Opens a long-running connection, like `exec`. Admission sees it as a connect.
    Connect {
        /// A verb that the user needs besides that of the HTTP method.
        verb: Option<&'static str>,
        /// The handler.
        to: Arc<dyn Handler>,
    },
    /// Responds to GET without admission or time limit, like `log`.
    Stream(Arc<dyn Handler>),
}

/// A mapping between an object and a view of another kind. The server copies the metadata.
pub trait Projection: Send + Sync + 'static {
    /// Returns the view of `object`, with its `kind` and `apiVersion`. `for_update` is true if the
    /// view is the base of a change, and not a response.
    ///
    /// # Errors
    /// The response to the client.
    fn project(&self, object: &Tree, for_update: bool) -> Result<Tree>;

    /// Validates `view`, and writes it into `object`. `is_partial` is true for an applied
    /// configuration, whose absent fields stay absent.
    ///
    /// # Errors
    /// The response to the client.
    fn merge(&self, view: &Tree, object: &mut Tree, is_partial: bool) -> Result<()>;
}

/// A conversion between the versions of a kind.
#[async_trait]
pub trait Converter: Send + Sync + 'static {
    /// Converts each object from the version in its `apiVersion`, which is not that of `to`. A list
    /// is one call. The server then sets `apiVersion`, and drops the fields that `to` lacks.
    ///
    /// # Errors
    /// The response to the client.
    async fn convert(&self, cx: &Context, to: &Kind, objects: &mut [&mut Tree]) -> Result<()>;
}

impl Resource {
    /// The stored bytes of one version that reads convert at once. A conversion holds several
    /// times as much for as long as a webhook takes.
    pub(crate) const MAX_CONVERTING_BYTES: usize = 8 << 20;

    /// Creates a resource whose objects are stored. If the kind has the subresource `status`, only
    /// that changes the status.
    pub fn stored(kind: Arc<Kind>, strategy: impl Strategy) -> Self {
        Self::new(kind, Backend::Stored(Arc::new(strategy)))
    }

    /// Creates a resource for which `handler` serves get, list and create.
    pub fn computed(kind: Arc<Kind>, handler: impl Handler) -> Self {
        Self::new(kind, Backend::Computed(Arc::new(handler)))
    }

    pub(crate) fn new(kind: Arc<Kind>, backend: Backend) -> Self {
        let has_status = kind.subresource("status").is_some();
        Self {
            backend,
            collection: resource_of(&kind).into(),
            stored: kind.clone(),
            converter: None,
            conversion_room: Arc::new(Semaphore::new(Self::MAX_CONVERTING_BYTES)),
            unserved: Vec::new(),
            current_since: 0,
            replaces_schema: false,
            defined_at: 0,
            mask: FieldMask::except(if has_status { &["status"] } else { &[] }),
            is_builtin: false,
            clears_status: has_status,
            name_rule: name::subdomain,
            subresources: Vec::new(),
            printer: Printer::default(),
            propagation: Some(Policy::Background),
            propagation_warning: None,
            has_default_name: false,
            ttl: None,
            redaction: None,
            decoded: None,
            kind,
        }
    }

    /// Sets the part that an update of the object itself can change.
    pub fn with_mask(mut self, mask: FieldMask) -> Self {
        self.mask = mask;
        self
    }

    /// Serves a subresource, in place of any with that name.
    pub fn with_subresource(mut self, name: &str, subresource: Subresource) -> Self {
        self.subresources.retain(|(other, _)| other != name);
        self.subresources.push((name.to_owned(), subresource));
        self
    }

    /// Stores the objects in the version `stored`. Each version of the kind needs this call.
    pub fn with_storage(mut self, stored: Arc<Kind>, converter: Arc<dyn Converter>) -> Self {
        self.collection = resource_of(&stored).into();
        (self.stored, self.converter) = (stored, Some(converter));
        self
    }

    /// Serves all versions of the kind with exactly this program's schemas. The fields that they
    /// lack are lost, also when this program is started again after a newer one.
    pub fn with_replaced_schema(mut self) -> Self {
        self.replaces_schema = true;
        self
    }

    /// Returns the names and the schema.
    pub fn kind(&self) -> &Arc<Kind> {
        &self.kind
    }

    pub(crate) fn subresource(&self, name: &str) -> Option<&Subresource> {
        let found = self.subresources.iter().find(|(other, _)| other == name);
        found.map(|(_, subresource)| subresource)
    }

    /// Returns the redaction that a request selects.
    pub(crate) fn redaction_for(&self, info: &Info) -> Option<&'static Redaction> {
        self.redaction.filter(|redaction| {
            info.fields == redaction.selector
                && matches!(&*info.verb, "list" | "watch")
                && info.subresource.is_empty()
        })
    }

    /// Returns the strategy for writes to a subresource, or to the object itself for `""`.
    pub(crate) fn strategy(&self, subresource: &str) -> Result<&dyn Strategy> {
        match (self.subresource(subresource), &self.backend) {
            (Some(Subresource::Part(_, strategy)), _) | (_, Backend::Stored(strategy)) => {
                Ok(&**strategy)
            }
            (_, Backend::Computed(_)) => Err(Status::method_not_allowed()),
        }
    }

    /// Returns the faults of an object. If there are none, the request gets its warnings.
    pub(crate) fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let mut errors = match write.old {
            Some(old) if metadata::is_routine_update(new, old) => Vec::new(),
            old => metadata::validate(&self.kind, write.subresource, self.name_rule, new, old),
        };
        if let Ok(strategy) = self.strategy(write.subresource) {
            let own = strategy.validate(write, new);
            if !own.is_empty() && write.old.is_none() {
                errors.retain(|error| !metadata::is_checked_last(&self.kind, error));
            }
            errors.extend(own);
            if errors.is_empty() {
                for warning in strategy.warnings(write, new) {
                    write.request.warn(warning);
                }
            }
        }
        errors
    }

    pub(crate) fn is_storage_version(&self) -> bool {
        self.kind.version == self.stored.version && self.kind.group == self.stored.group
    }

    /// Applies the defaults of the strategy and of the schema.
    pub(crate) fn set_defaults(&self, object: &mut Tree) {
        self.default_changes(None, object);
    }

    /// Applies defaults, but skips the parts that are as in the stored object `old`.
    pub(crate) fn default_changes(&self, old: Option<&Tree>, object: &mut Tree) {
        if let Backend::Stored(strategy) = &self.backend {
            strategy.set_defaults(&self.kind, object);
        }
        schema::fill_changed(&self.kind.schema, self.kind.root, old, object);
    }

    /// Brings an object that the server or a plugin changed to its stored form, with defaults.
    pub(crate) fn normalize(&self, object: &mut Tree) -> Result<()> {
        self.normalize_changes(None, object)
    }

    /// Normalizes an object, but skips the parts that are as in the stored object `old`.
    pub(crate) fn normalize_changes(&self, old: Option<&Tree>, object: &mut Tree) -> Result<()> {
        body::complete_changed(&self.kind, old, object, Validation::Ignore, &mut |_| {})
            .map_err(Status::bad_request)?;
        self.default_changes(old, object);
        Ok(())
    }

    /// Converts stored objects to this version. Custom resources first get the present defaults of
    /// the version in which each is stored.
    pub(crate) async fn convert_stored(&self, cx: &Context, objects: &mut [Tree]) -> Result<()> {
        for object in objects.iter_mut().filter(|_| self.stored.custom) {
            let version = object.text(object.root(), &["apiVersion"]);
            if let Some(own) = self.version(cx, version.rsplit('/').next().unwrap_or_default()) {
                prune::coerce(&own, object);
                schema::fill(&own.schema, own.root, object);
            }
        }
        self.convert(cx, &self.kind, objects).await
    }

    /// Returns a version of this kind, if it is served or is the storage version.
    fn version(&self, cx: &Context, name: &str) -> Option<Arc<Kind>> {
        if self.stored.version == name {
            return Some(self.stored.clone());
        }
        let served = cx.catalog.get(&self.kind.group, name, &self.kind.plural)?;
        Some(served.kind.clone())
    }

    /// Converts objects of any version of this kind to `to`, and drops the fields that `to` lacks.
    pub(crate) async fn convert(
        &self,
        cx: &Context,
        to: &Kind,
        objects: &mut [Tree],
    ) -> Result<()> {
        let version = to.api_version();
        let is_other = |object: &&mut Tree| object.text(object.root(), &["apiVersion"]) != version;
        let mut others = Vec::from_iter(objects.iter_mut().filter(is_other));
        if let Some(converter) = self.converter.as_ref().filter(|_| !others.is_empty()) {
            converter.convert(cx, to, &mut others).await?;
        }
        for object in objects {
            object.set(object.root(), "apiVersion", &version);
            if to.custom {
                prune::coerce(to, object);
                sort_content(object);
            } else {
                body::complete(to, object, Validation::Ignore, &mut |_| {})
                    .map_err(Status::internal)?;
            }
        }
        Ok(())
    }
}

/// Returns whether two objects differ outside of their metadata and their status subresource.
pub(crate) fn is_changed_outside(kind: &Kind, new: &Tree, old: &Tree) -> bool {
    let counts = |name: &str| match name {
        "metadata" | "apiVersion" | "kind" => false,
        "status" => kind.subresource("status").is_none(),
        _ => true,
    };
    let is_changed = |(name, at)| {
        counts(name)
            && !old
                .get(old.root(), name)
                .is_some_and(|was| new.equal(at, old, was))
    };
    let is_removed = |(name, _)| counts(name) && new.get(new.root(), name).is_none();
    new.fields(new.root()).any(is_changed) || old.fields(old.root()).any(is_removed)
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Resource({}/{})",
            self.kind.api_version(),
            self.kind.plural
        )
    }
}

impl fmt::Debug for Subresource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subresource").finish_non_exhaustive()
    }
}
