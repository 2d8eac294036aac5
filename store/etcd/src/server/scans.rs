//! Requests that may look at any number of keys. They take turns, so that a flood of them leaves time for all others and for raft.

use luthier_store::{Keys, Op, RangeRequest, Txn};
use tokio::sync::{Semaphore, SemaphorePermit};

/// So many of a lane are under way at a time. Together they must stay below an election's timeout.
const AT_A_TIME: usize = 8;

/// The turns of a server, for each [`Lane`].
#[derive(Debug)]
pub(super) struct Scans([Semaphore; 3]);

/// What a request waits for during its turn: none queues behind those that wait for more.
enum Lane {
    Nothing,
    ReadIndex,
    Commit,
}

/// Held until the store has answered, by a future that is polled until then. `None`: the request is no scan.
type Turn<'a> = Option<SemaphorePermit<'a>>;

impl Default for Scans {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Semaphore::new(AT_A_TIME)))
    }
}

impl Scans {
    pub(super) async fn of_range(&self, range: &RangeRequest) -> Turn<'_> {
        is_many(&range.keys).then_some(())?;
        self.turn(if range.stale {
            Lane::Nothing
        } else {
            Lane::ReadIndex
        })
        .await
    }

    pub(super) async fn of_txn(&self, txn: &Txn, writes: bool) -> Turn<'_> {
        scans(txn).then_some(())?;
        let lane = match (writes, txn.may_be_stale()) {
            (true, _) => Lane::Commit,
            (_, true) => Lane::Nothing,
            _ => Lane::ReadIndex,
        };
        self.turn(lane).await
    }

    async fn turn(&self, lane: Lane) -> Turn<'_> {
        let turn = self.0[lane as usize].acquire().await.ok();
        // the streams of a connection share a task, which would else do all their scans in one go
        tokio::task::yield_now().await;
        turn
    }
}

fn is_many(keys: &Keys) -> bool {
    !matches!(keys, Keys::One(_))
}

fn scans(txn: &Txn) -> bool {
    txn.when.iter().any(|compare| is_many(&compare.keys))
        || txn.then.iter().chain(&txn.otherwise).any(|op| match op {
            Op::Range(range) => is_many(&range.keys),
            Op::Txn(_) => true,
            _ => false,
        })
}
