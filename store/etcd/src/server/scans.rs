//! A concurrency limit for multi-key requests, so that they cannot starve other requests and Raft.

use luthier_store::{KeyRange, Op, RangeRequest, Txn};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum concurrent scans per lane. Together they must take less than an election timeout.
const MAX_CONCURRENT_SCANS: usize = 8;

/// One semaphore per [`Lane`].
#[derive(Debug)]
pub(super) struct ScanLimiter([Semaphore; 3]);

/// A class of scans, by the event they wait for. Fast classes do not queue behind slow ones.
enum Lane {
    Local,
    ReadIndex,
    Commit,
}

/// A permit, or `None` if the request is not a scan. Its holder must be polled until the store
/// responds.
type ScanPermit<'a> = Option<SemaphorePermit<'a>>;

impl Default for ScanLimiter {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            Semaphore::new(MAX_CONCURRENT_SCANS)
        }))
    }
}

impl ScanLimiter {
    pub(super) async fn acquire_for_range(&self, range: &RangeRequest) -> ScanPermit<'_> {
        is_range(&range.keys).then_some(())?;
        self.acquire(if range.stale {
            Lane::Local
        } else {
            Lane::ReadIndex
        })
        .await
    }

    pub(super) async fn acquire_for_txn(&self, txn: &Txn, writes: bool) -> ScanPermit<'_> {
        has_scan(txn).then_some(())?;
        let lane = match (writes, txn.may_be_stale()) {
            (true, _) => Lane::Commit,
            (_, true) => Lane::Local,
            _ => Lane::ReadIndex,
        };
        self.acquire(lane).await
    }

    async fn acquire(&self, lane: Lane) -> ScanPermit<'_> {
        let permit = self.0[lane as usize].acquire().await.ok();
        // The streams of a connection share a task, which would otherwise run all their scans
        // without yielding.
        tokio::task::yield_now().await;
        permit
    }
}

fn is_range(keys: &KeyRange) -> bool {
    !matches!(keys, KeyRange::One(_))
}

fn has_scan(txn: &Txn) -> bool {
    txn.when.iter().any(|compare| is_range(&compare.keys))
        || txn.then.iter().chain(&txn.otherwise).any(|op| match op {
            Op::Range(range) => is_range(&range.keys),
            Op::Txn(_) => true,
            _ => false,
        })
}
