//! The decision to delay a commit, so that more writes share its sync.
//!
//! A sync costs as much CPU time as many writes, but a delay gains nothing once every writer waits
//! for the commit. So a delay is an experiment: it is repeated for as long as writes still arrive
//! in its second half, and otherwise tried again after exponentially more commits.

use luthier_env::MonotonicTime;
use std::time::Duration;

/// Number of writes that are committed without a delay.
const FULL_GROUP_WRITES: usize = 32;
/// Time without a write after which the store counts as idle.
const IDLE_INTERVAL: Duration = Duration::from_millis(3);
/// Number of futile delays in a row from which the backoff stops growing.
const MAX_FUTILE_DELAYS: u32 = 5;

/// The recent history of a member's groups of writes.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The number of writes in the last group, and the time at which it was closed.
    last: (usize, MonotonicTime),
    futile_delays: u32,
    /// The number of groups to commit at once before the next delay.
    backoff: u32,
}

impl GroupCommit {
    /// Returns whether a group that has `writes` writes so far should wait for more.
    pub(super) fn should_wait(&self, writes: usize, now: MonotonicTime) -> bool {
        let (last_writes, closed_at) = self.last;
        let is_concurrent = writes > 1 || last_writes > 1;
        self.backoff == 0
            && is_concurrent
            && writes < FULL_GROUP_WRITES
            && now < closed_at + IDLE_INTERVAL
    }

    /// Records a delay from `began` to `now`, after which the newest write is from `newest`.
    pub(super) fn waited(
        &mut self,
        began: MonotonicTime,
        newest: MonotonicTime,
        now: MonotonicTime,
    ) {
        if newest > began + (now - began) / 2 {
            self.futile_delays = 0;
            return;
        }
        self.futile_delays = MAX_FUTILE_DELAYS.min(self.futile_delays + 1);
        self.backoff = 4u32.pow(self.futile_delays) - 4;
    }

    /// Records that a group of `writes` writes is committed now.
    pub(super) fn closed(&mut self, writes: usize, now: MonotonicTime) {
        self.last = (writes, now);
        self.backoff = self.backoff.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use crate::{Options, RaftStore};
    use futures::future::join_all;
    use luthier_env::{Env, MemoryDisk};
    use luthier_store::{Membership, StoreExt};
    use std::{sync::Arc, time::Duration};

    /// Several ticks of tokio's timer, so that a write can arrive in its second half.
    const DELAY: Duration = Duration::from_millis(4);

    async fn open(env: &Env) -> RaftStore {
        let options = Options::default().with_group_commit_delay(DELAY);
        let options = options.with_commit_in_place(false);
        let store = RaftStore::open_on(env, Arc::new(MemoryDisk::new()), options).await;
        store.unwrap()
    }

    async fn write_in_turn(store: &RaftStore, times: usize) {
        for _ in 0..times {
            store.put("k", "v").await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn single_writer_is_never_delayed_and_blocked_writers_rarely() {
        let env = Env::simulated(1);
        let store = open(&env).await;
        let began = env.now();
        write_in_turn(&store, 100).await;
        assert_eq!(env.now(), began);

        join_all((0..4).map(|_| write_in_turn(&store, 300))).await;
        assert!(env.now() - began < DELAY * 15, "{:?}", env.now() - began);
    }

    #[tokio::test(start_paused = true)]
    async fn independent_writers_share_syncs() {
        let env = Env::simulated(1);
        let store = open(&env).await;
        let write = async |n: u64| {
            env.sleep(Duration::from_millis(n / 2)).await;
            write_in_turn(&store, 1).await;
        };
        join_all((0..400).map(write)).await;

        // Without a delay, each of the 200 milliseconds has a sync.
        let syncs = store.cluster_status().await.unwrap().log_syncs.buckets;
        assert!(syncs.iter().sum::<u64>() < 100, "{syncs:?}");
    }
}
