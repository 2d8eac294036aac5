//! Detects that the store was restored or wiped before the cache reads it again.

use super::View;
use luthier_store::{Error, ErrorKind, KeyValue, Result, Revision};

/// Every cluster has this object, and it cannot be deleted.
const DEFAULT_NAMESPACE: &[u8] = b"/registry/core/namespaces/default";

/// Compares `kvs`, read at `revision`, with the cache, and logs if the store's revision went back.
///
/// # Errors
/// If the store has lost the whole cluster. Serving that state would make nodes stop all their
/// pods.
pub(super) fn check(cached: &View, kvs: &[KeyValue], revision: Revision) -> Result<()> {
    let had_cluster = cached.get("", "namespaces", "", "default").is_some();
    if had_cluster && !kvs.iter().any(|kv| kv.key == DEFAULT_NAMESPACE) {
        let subject = "(the store has lost all data of this cluster; restore it from a backup)";
        return Err(Error::new(ErrorKind::Unavailable, "range").with_subject(subject));
    }
    if revision.0 < cached.revision() {
        tracing::warn!(
            "the store went back from revision {} to {revision}; the cache is rebuilt, and \
             watchers must list again",
            cached.revision()
        );
    }
    Ok(())
}
