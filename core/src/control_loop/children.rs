//! The tasks that a reconcile leaves running for its key.

use crate::Ctx;
use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Task, lock};
use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::mpsc;
use tracing::Instrument;

/// The child tasks of a loop, by slot and name. A child stays in the map until the loop has
/// received its completion, so a slot with children is never reused.
#[derive(Debug)]
pub(crate) struct Children {
    pub(crate) tasks: Mutex<BTreeMap<(u32, String), (u64, AbortOnDrop)>>,
    pub(crate) ended: mpsc::Sender<(u32, String, u64)>,
    pub(crate) started: AtomicU64,
}

impl Children {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u32, String), (u64, AbortOnDrop)>> {
        lock(&self.tasks)
    }

    pub(crate) fn start(&self, cx: &Ctx, name: String, work: BoxFuture<'static, ()>) -> bool {
        let mut tasks = self.lock();
        if tasks.contains_key(&(cx.slot, name.clone())) {
            return false;
        }
        let id = self.started.fetch_add(1, Ordering::Relaxed);
        let ended = self.ended.clone();
        let end = (cx.slot, name.clone(), id);
        let child = async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                tracing::error!(child = end.1, "child task panicked");
            }
            let _ = ended.send(end).await; // fails only if the loop has stopped
        };
        let task_name = format!("{} {name}", cx.name);
        let task = cx.env.spawn(task_name, child.in_current_span());
        tasks.insert((cx.slot, name), (id, AbortOnDrop(task)));
        true
    }

    pub(crate) fn running(&self, slot: u32, name: &str) -> bool {
        self.lock().contains_key(&(slot, name.to_owned()))
    }

    pub(crate) fn stop(&self, slot: u32, name: &str) {
        self.lock().remove(&(slot, name.to_owned()));
    }

    /// Removes a finished child. Returns `false` if it was already stopped or replaced.
    pub(crate) fn end(&self, slot: u32, name: String, id: u64) -> bool {
        let mut tasks = self.lock();
        let child_key = (slot, name);
        let is_current = tasks.get(&child_key).is_some_and(|(i, _)| *i == id);
        if is_current {
            tasks.remove(&child_key);
        }
        is_current
    }

    pub(crate) fn any(&self, slot: u32) -> bool {
        self.lock()
            .range((slot, String::new())..)
            .next()
            .is_some_and(|((s, _), _)| *s == slot)
    }
}

/// A task that is aborted when this handle is dropped.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub(crate) Task<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
