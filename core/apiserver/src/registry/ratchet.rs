//! Updates of objects that were stored under other rules. Validation that became stricter, or a new
//! default in an immutable field, must not block a controller or the removal of a finalizer.
//!
//! An update passes if it adds no fault. An object with too many faults to compare, or with one
//! whose message is very long, may need a correction first.

use super::Call;
use crate::{
    request::{Operation, Write},
    storage::Claims,
    validation::metadata,
};
use luthier_object::{
    limits::MAX_CAUSES,
    status::{FieldError, Result},
    tree::Tree,
};

/// Longer errors are never excused, because they can fill the list before it has [`MAX_CAUSES`].
const MAX_EXCUSED_ERROR_BYTES: usize = 4000;

impl Call {
    /// Returns the faults of `new`, without those that the stored object has too.
    pub(super) fn new_faults(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let mut errors = self.resource.validate(write, new);
        let Some(old) = write.old.filter(|_| !errors.is_empty()) else {
            return errors;
        };
        let Ok(current) = self.rewritten(write, old) else {
            return errors;
        };
        let write = Write {
            old: Some(&current),
            ..*write
        };
        // A patch sets no defaults in unchanged parts, and a clone would skip them too.
        if !current.equal(current.root(), old, old.root())
            && let Ok(mut complete) = Tree::parse(new.bytes_at(new.root()).into())
        {
            self.resource.set_defaults(&mut complete);
            errors = self.resource.validate(&write, &complete);
        }
        // In a full list, old errors could hide a new one.
        if errors.len() < MAX_CAUSES {
            let known = self.stored_faults(&write, &current);
            errors.retain(|error| {
                !known.contains(error) || error.body().len() > MAX_EXCUSED_ERROR_BYTES
            });
        }
        errors
    }

    /// Returns a stored object as an update without changes would leave it.
    fn rewritten(&self, write: &Write<'_>, old: &Tree) -> Result<Tree> {
        let mut current = old.clone();
        if self.resource.is_builtin {
            let write = Write {
                subresource: "",
                ..*write
            };
            self.strategy()?
                .prepare(&self.cx, &write, &mut current, &mut Claims::default())?;
            self.resource.normalize(&mut current)?;
        }
        Ok(current)
    }

    /// Returns the errors for which a stored object could not be created or given its status now.
    fn stored_faults(&self, write: &Write<'_>, old: &Tree) -> Vec<FieldError> {
        let resource = &self.resource;
        let mut known = metadata::validate(&resource.kind, "", resource.name_rule, old, None);
        // Any other strategy decides for itself: its rules may depend on the user.
        if !resource.is_builtin {
            return known;
        }
        let faults = |write: &Write<'_>| match resource.strategy(write.subresource) {
            Ok(strategy) => strategy.validate(write, old),
            Err(_) => Vec::new(),
        };
        known.extend(faults(&Write {
            operation: Operation::Create,
            subresource: "",
            old: None,
            ..*write
        }));
        known.retain(|error| !error.field().starts_with("status."));
        // A status that came with the create has yet to pass the rules of the subresource.
        if write.subresource == "status" && resource.clears_status {
            known.extend(faults(write));
        }
        known
    }
}
