//! The node's side of the provisioner: performs the tasks in its Node's annotations.

use super::{
    confirmation, disk,
    task::{self, Outcome, Task, Work},
    volume::location,
};
use crate::{
    error::{Error, Result},
    writer::Writer,
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{Informers, ObjectKey, Objects};
use luthier_macros::async_impl;
use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// A per-node controller that creates and removes the directories of `local-path` volumes.
///
/// It is the counterpart of [`Options::with_local_storage`](crate::Options::with_local_storage).
///
/// # Guarantees
/// - It updates only its own Node object and reads only the PersistentVolumes of its node, so a
///   node's credentials suffice. Other API servers than Luthier's must grant `get` on the volumes.
/// - It touches only direct children of its root directory that are named after their volume. It
///   follows no symbolic link, and refuses to remove a directory that contains a mount point.
/// - It removes data only after it has read from the API server that the volume is Released, has
///   the reclaim policy Delete, and is that directory of this node. An absent volume's data stays.
///
/// # Errors
/// A failure is recorded as an event on the claim or the volume, and is retried every 15 seconds.
///
/// # Examples
/// ```
/// use luthier_apiserver::{ApiServer, Identity};
/// use luthier_controllers::LocalDirectories;
/// use luthier_core::{ControlLoop, Runner};
/// use luthier_env::Env;
/// use luthier_kube::Informers;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let env = Env::simulated(1);
/// let store = Arc::new(MemoryStore::new(&env));
/// let server = ApiServer::builder(env.clone(), store).build().await.unwrap();
/// let node = Identity::new("system:node:n0").group("system:nodes");
/// let informers = Informers::new(env.clone(), server.client(node));
///
/// let directories = LocalDirectories::new(&informers, "n0", "/var/lib/volumes");
/// assert_eq!(directories.name(), "local-path-directories");
/// Runner::new(env).add(directories, luthier_core::Options::default());
/// # }
/// ```
#[derive(Debug)]
pub struct LocalDirectories {
    node: ObjectKey,
    nodes: Objects<Node>,
    root: Arc<PathBuf>,
    roots: Roots,
    simulated: bool,
    on_created: Observer,
    writer: Writer,
    /// Finished tasks that are not yet written to the Node, by volume name.
    finished: Arc<Mutex<BTreeMap<String, Task>>>,
    /// Keeps the watch running.
    _informers: Informers,
}

/// The embedder's functions that find and check the places of volumes.
#[derive(Clone)]
struct Roots {
    find: Arc<dyn Fn(&Path) -> Option<PathBuf> + Send + Sync>,
    check: Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>,
    check_deletion: Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>,
}

impl Roots {
    /// Does the work in `root`, or deletes a volume that has moved where it is now.
    fn perform(&self, root: &Path, volume: &str, work: &Work) -> io::Result<String> {
        let (root, work) = self
            .redirect(work)
            .unwrap_or_else(|| (root.to_owned(), work.clone()));
        (self.check)(&root)?;
        if let Work::Delete(given) = &work {
            (self.check_deletion)(&root.join(given))?;
        }
        disk::perform(&root, volume, &work)
    }

    fn redirect(&self, work: &Work) -> Option<(PathBuf, Work)> {
        let Work::Delete(written) = work else {
            return None;
        };
        let written = Path::new(written);
        let name = written.file_name()?.to_str()?;
        Some(((self.find)(written)?, Work::Delete(name.to_owned())))
    }
}

impl fmt::Debug for Roots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Roots").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Observer(Arc<dyn Fn(&Path) + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl LocalDirectories {
    /// Creates the controller for the node named `node`. Volumes are stored under `root`, which is
    /// created with the first volume.
    pub fn new(informers: &Informers, node: &str, root: impl Into<PathBuf>) -> Self {
        Self {
            node: ObjectKey::new("", node),
            nodes: informers.fields(&format!("metadata.name={node}")),
            root: Arc::new(root.into()),
            roots: Roots {
                find: Arc::new(|_| None),
                check: Arc::new(|_| Ok(())),
                check_deletion: Arc::new(|_| Ok(())),
            },
            simulated: false,
            on_created: Observer(Arc::new(|_| {})),
            writer: Writer::new(informers.client().clone()),
            finished: Arc::default(),
            _informers: informers.clone(),
        }
    }

    /// Lets the node delete volumes that have moved. `find` gets the path in a PersistentVolume, and
    /// returns the root that now has the directory of that name. It may block. With `None`, the
    /// default, the path must be in the root for new volumes.
    #[must_use]
    pub fn with_root_of(
        mut self,
        find: impl Fn(&Path) -> Option<PathBuf> + Send + Sync + 'static,
    ) -> Self {
        self.roots.find = Arc::new(find);
        self
    }

    /// Calls `check` with a root before a volume is created or deleted in it. It may block. Its
    /// error fails the task, which is retried: use it for a root whose disk is not mounted.
    #[must_use]
    pub fn with_root_check(
        mut self,
        check: impl Fn(&Path) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.roots.check = Arc::new(check);
        self
    }

    /// Calls `check` with a volume's directory, which may be missing, before it is deleted. It may
    /// block. Its error fails the task, which is retried: use it for files that would stay elsewhere.
    #[must_use]
    pub fn with_deletion_check(
        mut self,
        check: impl Fn(&Path) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.roots.check_deletion = Arc::new(check);
        self
    }

    /// Returns the path at which a volume was created, if it is one of this provisioner's.
    pub fn provisioned_path(volume: &PersistentVolume) -> Option<&Path> {
        location(volume).map(|(_, path)| Path::new(path))
    }

    /// Calls `observer` with the directory of each new volume, before a pod can use it. It may block.
    #[must_use]
    pub fn on_created(mut self, observer: impl Fn(&Path) + Send + Sync + 'static) -> Self {
        self.on_created = Observer(Arc::new(observer));
        self
    }

    /// Creates the controller for a simulated node. It completes every task without using a disk.
    pub fn simulated(informers: &Informers, node: &str) -> Self {
        Self {
            simulated: true,
            ..Self::new(informers, node, "/simulated")
        }
    }
}

#[async_impl]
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
        let node = self.writer.get_live(&*cached).await?;
        let Some((task, node)) = node.and_then(|node| Some((open(&node)?, node))) else {
            return Ok(Next::Done);
        };
        if let Some(finished) = finished.filter(|finished| finished.work == task.work) {
            task::replace(&self.writer, &node, volume, Some(finished)).await?;
            return Ok(Next::After(RETRY_INTERVAL));
        }

        let refusal =
            confirmation::refusal(&self.writer, &self.node.name, volume, &task.work).await?;
        if let Some(refusal) = refusal {
            let outcome = Some(Outcome::Failed(refusal.to_string()));
            if outcome != task.outcome {
                tracing::warn!("local volume {volume}: refusing a task: {refusal}");
            }
            task::replace(&self.writer, &node, volume, Some(Task { outcome, ..task })).await?;
            return Ok(Next::After(RETRY_INTERVAL));
        }

        if self.simulated {
            let (Work::Create(name) | Work::Discard(name) | Work::Delete(name)) = &task.work;
            let outcome = Some(Outcome::Done(self.root.join(name).display().to_string()));
            task::replace(&self.writer, &node, volume, Some(Task { outcome, ..task })).await?;
            return Ok(Next::After(RETRY_INTERVAL));
        }
        // Use a child task, because removing a large volume can exceed the reconcile timeout.
        let env = cx.env.clone();
        let root = self.root.clone();
        let roots = self.roots.clone();
        let name = volume.clone();
        let (finished, volume) = (self.finished.clone(), volume.clone());
        let Observer(on_created) = self.on_created.clone();
        cx.child("disk", async move {
            let work = task.work.clone();
            let result = env
                .blocking(move || {
                    roots.perform(&root, &name, &work).inspect(|path| {
                        if matches!(work, Work::Create(_)) {
                            on_created(Path::new(path));
                        }
                    })
                })
                .await;
            let outcome = Some(match result {
                Ok(Ok(path)) => Outcome::Done(path),
                Ok(Err(cause)) => Outcome::Failed(cause.to_string()),
                Err(gone) => Outcome::Failed(gone.to_string()),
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
