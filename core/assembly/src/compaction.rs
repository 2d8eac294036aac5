//! The compaction of a control plane's store: early for a store of its own, and periodic for one
//! that does not bound its history, such as etcd.

use luthier_env::Env;
use luthier_store::Store;
use std::{convert::Infallible, sync::Arc, time::Duration};

/// The key that kube-apiserver's compactor uses, so that both can share an etcd.
const COMPACT_REV_KEY: &str = "compact_rev_key";

/// The history above which a store compacts what the API server has read, unless it has other
/// members. Watches and paged lists are served from the API server's own log.
#[cfg(feature = "api")]
const EARLY_COMPACTION_BYTES: u64 = 2 << 20;

/// Returns the limits of a store that a control plane creates for itself.
#[cfg(feature = "api")]
pub(crate) fn own_store_limits() -> luthier_store::Limits {
    luthier_store::Limits::default().with_early_compaction(EARLY_COMPACTION_BYTES)
}

/// Creates the store of a control plane that keeps nothing on disk.
#[cfg(feature = "api")]
pub(crate) fn memory_store(env: &Env) -> luthier_store::MemoryStore {
    luthier_store::MemoryStore::with_limits(env, own_store_limits())
}

/// Runs [`luthier_store::compact_periodically`] with the key of kube-apiserver, until it is dropped.
pub async fn compact_periodically(
    env: Env,
    store: Arc<dyn Store>,
    interval: Duration,
) -> Infallible {
    luthier_store::compact_periodically(&env, &*store, COMPACT_REV_KEY, interval).await
}
