//! Keeps the workers between their syncs.

use super::Worker;
use crate::agent::Agent;
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    sync::Mutex,
};

const KEPT_UNTIL_DROP: &str = "a loan should have its worker until it ends";

/// The workers that no sync has at present, by pod UID.
#[derive(Debug, Default)]
pub(in crate::pods) struct WorkerPool(Mutex<BTreeMap<String, Box<Worker>>>);

impl WorkerPool {
    /// Hands a pod's worker to a sync, or creates it. A control loop never syncs a key concurrently,
    /// so a worker that is not here does not exist.
    pub(in crate::pods) fn lend<'a>(&'a self, agent: &'a Agent, uid: &str) -> Loan<'a> {
        let idle = lock(&self.0).remove_entry(uid);
        let (uid, worker) = idle.unwrap_or_else(|| {
            let worker = Worker::new(agent.pods.register(uid));
            (uid.to_owned(), Box::new(worker))
        });
        Loan {
            pool: self,
            agent,
            uid,
            worker: Some(worker),
        }
    }
}

/// A worker in the hands of a sync. However the sync ends, also by a timeout, the worker's state is
/// published and it returns to the pool.
pub(in crate::pods) struct Loan<'a> {
    pool: &'a WorkerPool,
    agent: &'a Agent,
    uid: String,
    worker: Option<Box<Worker>>,
}

impl Loan<'_> {
    /// Ends the worker of a pod of which nothing is left.
    pub(in crate::pods) fn retire(mut self) {
        self.worker = None;
        self.agent.pods.unregister(&self.uid);
    }
}

impl Deref for Loan<'_> {
    type Target = Worker;

    fn deref(&self) -> &Worker {
        self.worker.as_deref().expect(KEPT_UNTIL_DROP)
    }
}

impl DerefMut for Loan<'_> {
    fn deref_mut(&mut self) -> &mut Worker {
        self.worker.as_deref_mut().expect(KEPT_UNTIL_DROP)
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.worker.take() {
            worker.publish(self.agent);
            lock(&self.pool.0).insert(std::mem::take(&mut self.uid), worker);
        }
        self.agent.pods.synced.notify_waiters();
    }
}
