//! The limits on the status writes and deletions of pods that are in flight.
//!
//! Without them, deleting a large namespace would queue a request for each pod in the API server,
//! until they time out and are sent again.
//!
//! Source: `pkg/kubelet/status/status_manager.go`.

use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The limit of one node. Kubernetes' status manager sends one request at a time.
const MAX_WRITES_OF_NODE: usize = 2;

/// A limit on the status writes and deletions of pods that several kubelets have in flight.
///
/// Clones share the limit. [Give](crate::Builder::write_limit) one to the simulated nodes of a
/// process, which together can send far more than its API server handles. Writes take turns in
/// their order of arrival, and the wait does not count towards their timeout.
#[derive(Clone, Debug)]
pub struct WriteLimit(Arc<Semaphore>);

impl WriteLimit {
    /// Creates a limit of `count` writes, and at least one.
    pub fn new(count: usize) -> Self {
        let count = count.clamp(1, Semaphore::MAX_PERMITS);
        Self(Arc::new(Semaphore::new(count)))
    }
}

/// The queue of one node's writes.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    own: Semaphore,
    shared: Option<WriteLimit>,
}

impl WriteQueue {
    pub(crate) fn new(shared: Option<WriteLimit>) -> Self {
        let own = Semaphore::new(MAX_WRITES_OF_NODE);
        Self { own, shared }
    }

    /// Returns whether a further write would have to wait for its turn.
    pub(crate) fn has_backlog(&self) -> bool {
        let mut shared = self.shared.iter();
        self.own.available_permits() == 0 || shared.any(|limit| limit.0.available_permits() == 0)
    }

    /// Waits for the turn of a write, which lasts until the permits are dropped.
    pub(crate) async fn turn(&self) -> [Option<SemaphorePermit<'_>>; 2] {
        // The node's own comes first, so that a node with many pods cannot crowd out the others.
        // Neither semaphore is ever closed, so acquiring cannot fail.
        let own = self.own.acquire().await.ok();
        let shared = match &self.shared {
            Some(limit) => limit.0.acquire().await.ok(),
            None => None,
        };
        [own, shared]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn write_waits_for_the_limit_of_its_node_and_for_the_shared_one() {
        let limit = WriteLimit::new(3);
        let busy = WriteQueue::new(Some(limit.clone()));
        let other = WriteQueue::new(Some(limit));

        let first = busy.turn().now_or_never().unwrap();
        let _second = busy.turn().now_or_never().unwrap();
        assert!(busy.turn().now_or_never().is_none());

        let _third = other.turn().now_or_never().unwrap();
        assert!(other.turn().now_or_never().is_none());

        drop(first);
        assert!(other.turn().now_or_never().is_some());
    }
}
