//! The rules for the metadata that the server owns.
//!
//! Sources: `k8s.io/apiserver/pkg/registry/rest/meta.go` and
//! `k8s.io/apiserver/pkg/registry/rest/update.go`.

use super::Call;
use crate::{extend::restore, request::Request};
use luthier_object::{
    status::{BadValue, FieldError, Result, Status, go_quote},
    tree::{NodeId, Tree},
};
use std::collections::BTreeSet;

/// Returns the object's metadata, creating it if it is missing.
pub(crate) fn metadata(tree: &mut Tree) -> NodeId {
    tree.object_at(tree.root(), "metadata")
}

/// Returns a string field; empty if it is absent.
pub(crate) fn text(tree: &Tree, at: NodeId, name: &str) -> String {
    tree.field_str(at, name).unwrap_or_default().into_owned()
}

pub(super) fn is_terminating(object: &Tree) -> bool {
    object.path(&["metadata", "deletionTimestamp"]).is_some()
}

pub(super) fn has_finalizers(object: &Tree) -> bool {
    let all = object.path(&["metadata", "finalizers"]);
    all.is_some_and(|all| !object.is_empty(all))
}

/// Returns an integer of the metadata; 0 if it is absent.
pub(super) fn number(object: &Tree, name: &str) -> i64 {
    let value = object.path(&["metadata", name]);
    value.and_then(|at| object.i64(at)).unwrap_or(0)
}

pub(super) fn set_revision(object: &mut Tree, revision: u64) {
    let at = metadata(object);
    object.set(at, "resourceVersion", &revision.to_string());
}

/// Removes the fields that a client cannot set in a new object.
pub(super) fn wipe(new: &mut Tree) {
    let metadata = metadata(new);
    for name in [
        "creationTimestamp",
        "uid",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
    ] {
        new.remove(metadata, name);
    }
}

/// Copies the fields that an update cannot change. Those that it must not change are left to
/// validation.
pub(super) fn inherit(new: &mut Tree, old: &Tree) {
    let (at, Some(before)) = (metadata(new), old.path(&["metadata"])) else {
        return;
    };
    new.remove(at, "selfLink");
    restore(new, at, old, before, "generation");
    restore(new, at, old, before, "creationTimestamp");
    if is_terminating(old) {
        restore(new, at, old, before, "deletionTimestamp");
    }
    for name in ["uid", "deletionGracePeriodSeconds"] {
        if new.get(at, name).is_none() {
            restore(new, at, old, before, name);
        }
    }
}

/// Removes each owner reference that equals an earlier one, with a warning.
pub(super) fn deduplicate_owners(request: &Request, object: &mut Tree) {
    let owners = object.path(&["metadata", "ownerReferences"]);
    let Some(owners) = owners.filter(|owners| object.len(*owners) > 1) else {
        return;
    };
    let (mut seen, mut uids) = (BTreeSet::new(), Vec::new());
    object.retain(owners, |tree, owner| {
        let fields = tree
            .fields(owner)
            .map(|(name, at)| (name.to_owned(), tree.bytes_at(at)));
        let is_new = seen.insert(BTreeSet::from_iter(fields));
        uids.extend((!is_new).then(|| text(tree, owner, "uid")));
        is_new
    });
    if !uids.is_empty() {
        let uids = uids.join(", ");
        request.warn(format!(
            ".metadata.ownerReferences contains duplicate entries, which were dropped: {uids}"
        ));
    }
}

/// Returns whether two objects are equal, apart from the times in their `managedFields`.
pub(super) fn is_unchanged(new: &Tree, old: &Tree) -> bool {
    let equal_but = |is: NodeId, was: NodeId, ignored: &str| {
        let count = |tree: &Tree, at| tree.fields(at).filter(|(name, _)| *name != ignored).count();
        count(new, is) == count(old, was)
            && new.fields(is).all(|(name, at)| {
                name == ignored
                    || old
                        .get(was, name)
                        .is_some_and(|was| new.equal(at, old, was))
            })
    };
    let (Some(is), Some(was)) = (new.path(&["metadata"]), old.path(&["metadata"])) else {
        return false;
    };
    equal_but(is, was, "managedFields")
        && equal_but(new.root(), old.root(), "metadata")
        && match (new.get(is, "managedFields"), old.get(was, "managedFields")) {
            (Some(is), Some(was)) => {
                let mut pairs = new.items(is).zip(old.items(was));
                new.len(is) == old.len(was) && pairs.all(|(is, was)| equal_but(is, was, "time"))
            }
            (is, was) => is.is_none() && was.is_none(),
        }
}

impl Call {
    /// Sets the object's namespace to the request's, and rejects a different one.
    pub(crate) fn match_namespace(&self, new: &mut Tree) -> Result<()> {
        let metadata = metadata(new);
        let given = text(new, metadata, "namespace");
        let wanted = self.namespace();
        if given.is_empty() {
            if !wanted.is_empty() {
                new.set(metadata, "namespace", wanted);
            }
        } else if wanted.is_empty() {
            // Kubernetes drops it silently where a kind has no namespaces.
            new.remove(metadata, "namespace");
        } else if given != wanted {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        Ok(())
    }

    /// Rejects an object whose name is not the one in the request's path.
    pub(super) fn match_name(&self, new: &mut Tree) -> Result<()> {
        let at = metadata(new);
        let given = text(new, at, "name");
        let wanted = self.name();
        if given.is_empty() {
            return Err(Status::bad_request(format!(
                "the name of the object ({wanted} based on URL) was undeterminable: name must be provided"
            )));
        }
        if given != wanted {
            return Err(Status::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({wanted})"
            )));
        }
        Ok(())
    }

    /// Checks the resourceVersion of an update against `revision`, that of the old object.
    pub(super) fn match_revision(&self, new: &mut Tree, revision: u64) -> Result<()> {
        let given = new.text(new.root(), &["metadata", "resourceVersion"]);
        match if given.is_empty() { Ok(0) } else { given.parse() } {
            Ok(0) if self.kind.behaviour.unconditional_update => {
                set_revision(new, revision);
                Ok(())
            }
            Ok(0) => {
                let why = "must be specified for an update";
                let error = FieldError::invalid("metadata.resourceVersion", BadValue::plain("0"), why);
                Err(Status::invalid(&self.kind.group, &self.kind.plural, self.name(), vec![error]))
            }
            Ok(given) if revision == given => Ok(()),
            Ok(_) => Err(self.conflict(
                self.name(),
                "the object has been modified; please apply your changes to the latest version and try again",
            )),
            Err(_) => {
                let why = format!("metadata.resourceVersion {} is not a number", go_quote(&given));
                Err(Status::new(500, "", why))
            }
        }
    }
}
