//! Requests that may look at any number of keys. They take turns, so that a flood of them leaves time for all others and for raft.

use luthier_store::{Keys, Op, RangeRequest, Txn};
use tokio::sync::{Semaphore, SemaphorePermit};

/// So many are under way at a time. One takes some 20 ms at a million keys, and together they must stay below an election's timeout.
const AT_A_TIME: usize = 8;

/// The turns of a server.
#[derive(Debug)]
pub(super) struct Scans {
    ordered: Semaphore,
    /// Those that need no majority do not queue behind those that wait for one.
    stale: Semaphore,
}

/// Held until the store has answered. `None`: the request is no scan.
type Turn<'a> = Option<SemaphorePermit<'a>>;

impl Default for Scans {
    fn default() -> Self {
        Self {
            ordered: Semaphore::new(AT_A_TIME),
            stale: Semaphore::new(AT_A_TIME),
        }
    }
}

impl Scans {
    pub(super) async fn of_range(&self, range: &RangeRequest) -> Turn<'_> {
        self.turn(is_many(&range.keys), range.stale).await
    }

    pub(super) async fn of_txn(&self, txn: &Txn) -> Turn<'_> {
        let stale = |op: &Op| matches!(op, Op::Range(range) if range.stale);
        self.turn(scans(txn), ops(txn).all(stale)).await
    }

    async fn turn(&self, scans: bool, stale: bool) -> Turn<'_> {
        let turns = scans.then_some(if stale { &self.stale } else { &self.ordered })?;
        let turn = turns.acquire().await.ok();
        // the streams of a connection share a task, which would else do all their scans in one go
        tokio::task::yield_now().await;
        turn
    }
}

fn is_many(keys: &Keys) -> bool {
    !matches!(keys, Keys::One(_))
}

fn ops(txn: &Txn) -> impl Iterator<Item = &Op> {
    txn.then.iter().chain(&txn.otherwise)
}

fn scans(txn: &Txn) -> bool {
    txn.when.iter().any(|compare| is_many(&compare.keys))
        || ops(txn).any(|op| match op {
            Op::Range(range) => is_many(&range.keys),
            Op::Txn(_) => true,
            _ => false,
        })
}
