//! The queue of each namespace, in which this server's requests charge its quotas one at a time.

use luthier_env::{Env, lock};
use luthier_object::status::{Result, Status};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The time limit of a request, after which its client no longer waits.
const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<String, Weak<Semaphore>>>);

impl Turns {
    /// Waits for the earlier requests of `namespace`. The turn ends when the result is dropped.
    pub(super) async fn wait(&self, env: &Env, namespace: &str) -> Result<OwnedSemaphorePermit> {
        let turn = self.queue(namespace).acquire_owned();
        match env.timeout(MAX_WAIT, turn).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Status::internal("resource quota evaluation timed out")),
        }
    }

    fn queue(&self, namespace: &str) -> Arc<Semaphore> {
        let mut queues = lock(&self.0);
        if let Some(queue) = queues.get(namespace).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(namespace.to_owned(), Arc::downgrade(&queue));
        queue
    }
}
