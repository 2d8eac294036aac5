//! The periodic compaction of a store that does not bound its history, such as etcd
//! (Kubernetes: staging/src/k8s.io/apiserver/pkg/storage/etcd3/compact.go).

use crate::{Compare, ErrorKind, KeyRange, Put, RangeRequest, Result, Revision, Store, Txn};
use luthier_env::{Env, Impact, error_chain};
use std::{convert::Infallible, time::Duration};

/// Compacts `store` once every `interval`, up to the revision that it had one interval earlier.
/// Runs until it is dropped.
///
/// The value of `key` is the compacted revision, and its version counts the rounds.
///
/// # Guarantees
/// - At least one `interval` of history is retained for paginated lists and watches.
/// - Any number of servers may run it with one `key`. They compete by compare-and-swap, and one of
///   them compacts in each interval.
/// - A failure is logged, and fails the advisory health check `compaction`.
pub async fn compact_periodically(
    env: &Env,
    store: &dyn Store,
    key: &'static str,
    interval: Duration,
) -> Infallible {
    let check = env.check("compaction", "compaction of the store", Impact::Advisory);
    let check = check.with_grace(Duration::ZERO);
    let mut round = Round::default();
    loop {
        env.sleep(interval).await;
        match round.run(store, key).await {
            Ok(()) => check.passed(),
            Err(error) => check.failed(error_chain(&error)),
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
    async fn run(&mut self, store: &dyn Store, key: &'static str) -> Result<()> {
        let target = self.revision;
        let has_won = self.claim(store, key).await?;

        // After a restore from backup, the target can be ahead of the store.
        if !has_won || target == Revision(0) || target > self.revision {
            return Ok(());
        }
        store.compact(target).await.or_else(|error| {
            // Either way, something else bounds the history.
            match error.kind() {
                ErrorKind::Compacted { .. } | ErrorKind::Unsupported => Ok(()),
                _ => Err(error),
            }
        })
    }

    /// Returns whether this round is this server's, and notes the store's revision.
    async fn claim(&mut self, store: &dyn Store, key: &'static str) -> Result<bool> {
        let read = RangeRequest::new(KeyRange::one(key));
        let claim = Txn::new()
            .when(Compare::version(key, self.version))
            .then(Put::new(key, self.revision.to_string()))
            .otherwise(read.clone());

        match store.txn(claim).await {
            Ok(done) => {
                self.revision = done.revision;
                self.version = if done.succeeded {
                    self.version + 1
                } else {
                    done.first_kv().map_or(0, |kv| kv.version)
                };
                Ok(done.succeeded)
            }
            // A full store rejects the claim, but needs compaction the most.
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                self.revision = store.range(read).await?.revision;
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryStore, StoreExt};
    use std::sync::Arc;

    const KEY: &str = "compacted";

    #[tokio::test(start_paused = true)]
    async fn two_servers_compact_once_per_interval_and_retain_one_interval() {
        let env = Env::simulated(1);
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(&env));
        let start = || {
            let clock = env.clone();
            let store = store.clone();
            env.spawn("compaction", async move {
                compact_periodically(&clock, &*store, KEY, Duration::from_secs(60)).await
            })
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
        assert!(store.get(KEY).await.unwrap().unwrap().version <= 10);
    }

    #[tokio::test(start_paused = true)]
    async fn round_whose_target_is_ahead_of_a_restored_store_is_skipped() {
        let store = MemoryStore::new(&Env::simulated(1));
        let mut round = Round {
            version: 0,
            revision: Revision(1000),
        };

        round.run(&store, KEY).await.unwrap();
        let restored = store.status().await.unwrap();
        assert!(restored.compacted < restored.revision);

        round.run(&store, KEY).await.unwrap();
        assert_eq!(store.status().await.unwrap().compacted, restored.revision);
    }
}
