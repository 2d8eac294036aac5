//! The compaction of a control plane's store: early for a store of its own, and periodic for one
//! that does not bound its history, such as etcd.

use luthier_env::{Env, Impact};
use luthier_store::{
    Compare, ErrorKind, KeyRange, Put, RangeRequest, Result, Revision, Store, Txn,
};
use std::{convert::Infallible, sync::Arc, time::Duration};

/// The key that kube-apiserver's compactor uses, so that both can share an etcd. Its value is the
/// compacted revision, and its version counts the rounds.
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

/// Compacts `store` once every `interval`, up to the revision that it had one interval earlier.
/// Runs until it is dropped.
///
/// # Guarantees
/// - At least one `interval` of history is retained for paginated lists and watches.
/// - Any number of servers may run it. They compete by compare-and-swap, as kube-apiservers do, and
///   one of them compacts in each interval.
/// - A failure is logged, and fails the advisory health check `compaction`.
pub async fn compact_periodically(
    env: Env,
    store: Arc<dyn Store>,
    interval: Duration,
) -> Infallible {
    let check = env.check("compaction", "compaction of the store", Impact::Advisory);
    let check = check.with_grace(Duration::ZERO);
    let mut round = Round::default();
    loop {
        env.sleep(interval).await;
        match round.run(&*store).await {
            Ok(()) => check.passed(),
            Err(error) => check.failed(luthier_env::error_chain(&error)),
        }
    }
}

/// The state observed in the previous round.
#[derive(Default)]
struct Round {
    version: u64,
    revision: Revision,
}

impl Round {
    async fn run(&mut self, store: &dyn Store) -> Result<()> {
        let target = self.revision;
        let read = RangeRequest::new(KeyRange::one(COMPACT_REV_KEY));
        let claim = Txn::new()
            .when(Compare::version(COMPACT_REV_KEY, self.version))
            .then(Put::new(COMPACT_REV_KEY, target.to_string()))
            .otherwise(read.clone());
        let has_won = match store.txn(claim).await {
            Ok(done) => {
                self.revision = done.revision;
                self.version = if done.succeeded {
                    self.version + 1
                } else {
                    done.first_kv().map_or(0, |kv| kv.version)
                };
                done.succeeded
            }
            // A full store rejects the claim, but needs compaction the most.
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                self.revision = store.range(read).await?.revision;
                true
            }
            Err(error) => return Err(error),
        };
        // After a restore from backup, the target can be ahead of the store.
        if has_won && Revision(0) < target && target <= self.revision {
            store.compact(target).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_store::{MemoryStore, StoreExt};

    #[tokio::test(start_paused = true)]
    async fn two_servers_compact_once_per_interval_and_retain_one_interval() {
        let env = Env::simulated(1);
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(&env));
        let start = || {
            let work = compact_periodically(env.clone(), store.clone(), Duration::from_secs(60));
            env.spawn("compaction", work)
        };
        let first = start();
        env.sleep(Duration::from_millis(20_500)).await;
        let _second = start();
        let mut written = vec![];
        for second in 0..600 {
            if second == 300 {
                first.abort();
            }
            written.push(store.put("k", "v").await.unwrap());
            env.sleep(Duration::from_secs(1)).await;
            let compacted = store.status().await.unwrap().compacted;
            let ago = |seconds| written.iter().rev().nth(seconds).copied();
            assert!(
                ago(58).is_none_or(|kept| compacted <= kept),
                "at {second} s"
            );
            assert!(
                ago(200).is_none_or(|gone| compacted > gone),
                "at {second} s"
            );
        }
        assert!(store.get(COMPACT_REV_KEY).await.unwrap().unwrap().version <= 10);
    }
}
