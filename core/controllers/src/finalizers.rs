//! Protection finalizers, which block the deletion of an object while it is in use.
//!
//! Source: `pkg/controller/util/protectionutil/utils.go`.

use crate::{
    error::Result,
    writer::{Kind, Writer},
};
use kube::ResourceExt;

fn has<K: Kind>(object: &K, finalizer: &str) -> bool {
    object.finalizers().iter().any(|f| f == finalizer)
}

/// Returns whether an object is terminating and still has this finalizer.
pub(crate) fn is_waiting_for<K: Kind>(object: &K, finalizer: &str) -> bool {
    object.meta().deletion_timestamp.is_some() && has(object, finalizer)
}

/// Adds a finalizer to an object that lacks it and is not being deleted.
pub(crate) async fn protect<K: Kind>(writer: &Writer, object: &K, finalizer: &str) -> Result<()> {
    let lacks = |o: &K| o.meta().deletion_timestamp.is_none() && !has(o, finalizer);
    if !lacks(object) {
        return Ok(());
    }
    let added = writer.update(object, "it lacks its protection", |o| {
        let lacked = lacks(o);
        o.finalizers_mut().push(finalizer.to_owned());
        lacked
    });
    ignore_obsolete(added.await)
}

/// Removes a finalizer, provided that `unused` holds for the version that is replaced.
pub(crate) async fn release<K: Kind>(
    writer: &Writer,
    object: &K,
    finalizer: &str,
    unused: impl Fn(&K) -> bool + Sync,
) -> Result<()> {
    let released = writer.update(object, "it is no longer in use", |o| {
        o.finalizers_mut().retain(|f| f != finalizer);
        unused(o)
    });
    ignore_obsolete(released.await)
}

/// Ignores the failure of a write whose object was deleted, replaced or changed so that the write
/// no longer applies. The watch delivers that change, which enqueues the object again.
pub(crate) fn ignore_obsolete<K>(written: Result<K>) -> Result<()> {
    match written {
        Err(e) if !e.has_code(404) && !e.is_obsolete() => Err(e),
        _ => Ok(()),
    }
}
