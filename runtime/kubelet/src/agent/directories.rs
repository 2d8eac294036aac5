//! The layout of the root directory, and the locks of the directories in it.

use crate::spec::{api_objects::Fetched, environment::namespace};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use luthier_env::Env;
use luthier_runtime::{ContainerRuntime, KeyedLocks};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::OwnedMutexGuard;

/// A function that returns the path of a volume on this node, if that is not the one in its spec.
pub(crate) type VolumeLocator =
    Arc<dyn Fn(&PersistentVolume) -> std::io::Result<Option<PathBuf>> + Send + Sync>;

/// A function that rejects a `hostPath` to which pods must not write.
pub(crate) type HostPathCheck = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

/// The directories of the node's pods and their logs.
#[derive(Clone)]
pub(crate) struct Directories {
    pub(crate) env: Env,
    /// The root directory for volumes and logs. Nothing is written to disk without it.
    pub(crate) root: Option<PathBuf>,
    /// The path under which drivers see `root`, if that is another.
    visible_root: Option<PathBuf>,
    pub(crate) log_links: Option<Arc<LogLinks>>,
    volume_locator: Option<VolumeLocator>,
    pub(crate) host_path_check: Option<HostPathCheck>,
    locks: Arc<KeyedLocks>,
}

/// The place of the links through which collectors find the logs of containers.
pub(crate) struct LogLinks {
    pub(crate) directory: PathBuf,
    /// The path under which collectors see `logs` of the root directory.
    pub(crate) visible_logs: PathBuf,
}

impl Directories {
    pub(crate) fn new(env: Env, root: Option<PathBuf>) -> Self {
        Self {
            env,
            root,
            visible_root: None,
            log_links: None,
            volume_locator: None,
            host_path_check: None,
            locks: Arc::default(),
        }
    }

    pub(crate) fn with_visible_root(mut self, path: Option<PathBuf>) -> Self {
        self.visible_root = path;
        self
    }

    pub(crate) fn with_volume_locator(mut self, locator: Option<VolumeLocator>) -> Self {
        self.volume_locator = locator;
        self
    }

    pub(crate) fn with_host_path_check(mut self, check: Option<HostPathCheck>) -> Self {
        self.host_path_check = check;
        self
    }

    /// Replaces the path of each `local` or `hostPath` volume with the one that it has on this node.
    pub(crate) async fn locate_volumes(&self, mut fetched: Fetched) -> io::Result<Fetched> {
        let locator = self.volume_locator.clone();
        let Some(locator) = locator.filter(|_| !fetched.claims.is_empty()) else {
            return Ok(fetched);
        };

        let located = self.env.blocking(move || -> io::Result<Fetched> {
            for volume in fetched.claims.values_mut() {
                let found = locator(volume)?;
                let (Some(found), Some(spec)) = (found, &mut volume.spec) else {
                    continue;
                };
                let local = spec.local.as_mut().map(|local| &mut local.path);
                let host = spec.host_path.as_mut().map(|host| &mut host.path);
                if let Some(path) = local.or(host) {
                    *path = found.to_string_lossy().into_owned();
                }
            }
            Ok(fetched)
        });
        located.await.map_err(io::Error::other)?
    }

    pub(crate) fn with_log_links(mut self, links: Option<LogLinks>) -> Self {
        self.log_links = links.filter(|_| self.root.is_some()).map(Arc::new);
        self
    }

    /// Returns the root directory as drivers and device plugins see it. Every path that is sent to
    /// them starts with it.
    pub(crate) fn visible_root(&self) -> Option<&Path> {
        let root = self.root.as_deref()?;
        Some(self.visible_root.as_deref().unwrap_or(root))
    }

    /// Returns whether pods have volumes and logs, on disk or in the runtime's memory.
    pub(crate) fn has_files(&self, runtime: &dyn ContainerRuntime) -> bool {
        self.root.is_some() || runtime.memory_disk().is_some()
    }

    /// Returns the pod's directory, which holds its volumes and the agent's files for it.
    pub(crate) fn pod_dir(&self, uid: &str) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join("pods").join(uid))
    }

    /// Returns the pod's log directory, which holds `<container>/<attempt>.log`.
    pub(crate) fn log_dir(&self, namespace: &str, name: &str, uid: &str) -> Option<PathBuf> {
        let directory = format!("{namespace}_{name}_{uid}");
        self.root
            .as_ref()
            .map(|root| root.join("logs").join(directory))
    }

    /// Returns the [`log_dir`](Self::log_dir) of a `Pod` object.
    pub(crate) fn pod_log_dir(&self, pod: &Pod) -> Option<PathBuf> {
        let meta = &pod.metadata;
        self.log_dir(
            namespace(pod),
            meta.name.as_deref().unwrap_or_default(),
            meta.uid.as_deref().unwrap_or_default(),
        )
    }

    /// Waits for a lock. That of a pod's UID is held during every change to the pod's directory.
    pub(crate) async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.locks.acquire(key).await
    }

    /// Waits for the lock of a pod's directory. Returns `None` without a root directory.
    pub(crate) async fn lock_pod(&self, uid: &str) -> Option<LockedDirectory<'_>> {
        let path = self.pod_dir(uid)?;
        let guard = Arc::new(self.lock(uid).await);
        Some(LockedDirectory {
            env: &self.env,
            directories: self,
            path,
            guard,
        })
    }
}

/// A pod's directory, with the lock that every change to it holds.
pub(crate) struct LockedDirectory<'a> {
    pub(crate) env: &'a Env,
    pub(crate) directories: &'a Directories,
    pub(crate) path: PathBuf,
    pub(crate) guard: Arc<OwnedMutexGuard<()>>,
}

impl LockedDirectory<'_> {
    /// Runs blocking work, which keeps the lock even if the future is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (path, guard) = (self.path.clone(), self.guard.clone());
        let done = self.env.blocking(move || {
            let _guard = guard;
            work(&path)
        });
        done.await.map_err(io::Error::other)?
    }
}
