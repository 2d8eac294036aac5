//! The node's part: the directory work that its Node object asks for.

use super::{
    disk,
    task::{self, Outcome, Task},
};
use crate::{
    error::{Error, Result},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Informers, ObjectKey, Objects};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// A control loop for each node that creates and removes the directories of `local-path` volumes.
///
/// It is the counterpart of [`Options::with_local_storage`](crate::Options::with_local_storage).
///
/// # Guarantees
/// - It reads and updates its own Node object and nothing else, so a node's credentials suffice.
/// - It touches only direct children of its root directory that are named after their volume. It
///   follows no symbolic link, and refuses to remove a directory that has a mount in it.
/// - It reads its Node from the API again before each removal.
///
/// # Errors
/// A failure becomes an event of the claim or the volume, and is retried every 15 seconds.
#[derive(Debug)]
pub struct LocalDirectories {
    node: ObjectKey,
    nodes: Objects<Node>,
    root: Arc<PathBuf>,
    writer: Writer,
    /// Finished work that the Node does not show yet, by volume.
    finished: Arc<Mutex<BTreeMap<String, Task>>>,
    /// Keeps the watch running.
    _informers: Informers,
}

impl LocalDirectories {
    /// Serves the node `node` from the directory `root`, which is created for the first volume.
    pub fn new(informers: &Informers, node: &str, root: impl Into<PathBuf>) -> Self {
        Self {
            node: ObjectKey::new("", node),
            nodes: informers.fields(&format!("metadata.name={node}")),
            root: Arc::new(root.into()),
            writer: Writer::new(informers.client().clone()),
            finished: Arc::default(),
            _informers: informers.clone(),
        }
    }
}

#[async_trait]
impl ControlLoop for LocalDirectories {
    /// The name of a volume.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "local-path-directories"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&*self.nodes, task::volumes);
    }

    async fn reconcile(&self, cx: &Ctx, volume: &String) -> Result<Next> {
        if cx.running("disk") {
            return Ok(Next::Done);
        }
        let finished = lock(&self.finished).remove(volume);
        let open = |node: &Node| Task::of(node, volume).filter(|task| !task.is_done());
        let Some(cached) = self.nodes.get(&self.node).filter(|n| open(n).is_some()) else {
            return Ok(Next::Done);
        };
        let node = self.writer.fresh(&*cached).await?;
        let Some((task, node)) = node.and_then(|node| Some((open(&node)?, node))) else {
            return Ok(Next::Done);
        };
        if let Some(finished) = finished.filter(|finished| finished.work == task.work) {
            task::replace(&self.writer, &node, volume, Some(finished)).await?;
            return Ok(Next::After(RETRY_INTERVAL));
        }
        // Removing a large volume takes longer than a reconcile may.
        let (env, root, name) = (cx.env.clone(), self.root.clone(), volume.clone());
        let (finished, volume) = (self.finished.clone(), volume.clone());
        cx.child("disk", async move {
            let work = task.work.clone();
            let result = env
                .blocking(move || disk::perform(&root, &name, &work))
                .await;
            let outcome = Some(match result.unwrap_or_else(|gone| Err(gone.to_string())) {
                Ok(path) => Outcome::Done(path),
                Err(cause) => Outcome::Failed(cause),
            });
            if let Some(Outcome::Failed(cause)) = &outcome
                && outcome != task.outcome
            {
                tracing::warn!("local volume {volume}: {cause}");
            }
            lock(&finished).insert(volume, Task { outcome, ..task });
        });
        Ok(Next::Done)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
