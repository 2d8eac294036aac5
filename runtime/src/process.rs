//! Containers of this machine without a daemon: each pod has a [shim](crate::shim).

mod client;
mod features;
mod isolation;
mod kind;
mod leftovers;
mod making;
mod netns;
mod programs;
mod record;
mod session;
mod shims;
mod table;
mod verbs;

pub use kind::{ContainerBackend, PrepareContext, PreparedContainer};

use crate::{
    Capabilities, Error, ErrorKind, Feature, HintBroadcaster, NetworkOwner, Result, SandboxId,
    Shim, options::options, os, shim::ShimProgram,
};
use kind::AllImages;
use luthier_env::Env;
use programs::HostPrograms;
use record::private_dir;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};
use table::{Entry, Table};

options! {
    /// Where a [`ProcessRuntime`] lives.
    ProcessOptions(
        /// A folder for sockets and state, on a file system that a reboot empties if there is one. Nobody else may use it. Its
        /// path must be short: sockets below it have at most 107 bytes. Its last part also names the control groups.
        run_dir: PathBuf,
    ) {
        /// Which program is the shim.
        shim / with_shim: Shim,
        /// What else this machine refuses, to be said in the status.
        limitations / with_limitations: Vec<String>,
        /// Whether a sandbox without `host_network` gets a network namespace, which
        /// `create_sandbox` returns as [`AttachTo`](crate::SandboxNetwork::AttachTo). Otherwise,
        /// and without root, all pods use the node's network: see [`Capabilities::network`].
        pod_network / with_pod_network: bool,
        /// Rejects `host:` programs, which can read the node's files. Those that run already go on.
        deny_host_programs / with_deny_host_programs: bool,
    }
}

/// Runs programs of the host as containers, and what other [`ContainerBackend`]s it is given. Clones are the same runtime.
///
/// The image `host:/bin/sh` is the program `/bin/sh`; command, arguments, environment, working directory, user and limits
/// are as in any container. It has the host's files and processes, and its sandbox's network. As root its limits are control groups and its mounts are
/// at their own paths, unseen by the host; otherwise limits are refused, and mounts are found below
/// `$CONTAINER_SANDBOX_MOUNT_POINT`.
///
/// A host program starts from the agent's capabilities, and can have fewer, `no_new_privileges` and
/// a seccomp profile. Without root, dropped capabilities and a profile imply `no_new_privileges`.
/// None of that hides the node's files, the agent's keys among them, from the program's user:
/// [`deny_host_programs`](ProcessOptions::deny_host_programs) turns host programs off.
///
/// # Guarantees
/// - Containers outlive the agent, and [`open`](Self::open) finds them again. None is started twice.
/// - When a container's first process ends, all others are killed before the exit is seen.
/// - A pod's namespaces exist when `create_sandbox` returns, and outlive the agent. With
///   [`pod_network`](ProcessOptions::pod_network), `lo` is up, and the path of the network
///   namespace stays valid until `remove_sandbox`. Port-forward and `dial` connect from inside it.
/// - A sysctl is set in the pod's own network or IPC namespace, or the sandbox is rejected.
/// - A container that needs a [`Feature`] that this machine lacks is rejected.
/// - A shim of an earlier release starts no container whose restrictions it would ignore. Its
///   sandbox is stopped, so that the caller creates a new one; but the first attempt of a container
///   beside running ones is only rejected.
/// - [`purge`](Self::purge) leaves nothing.
///
/// # Assumptions
/// The program calls [`run_if_asked`](crate::shim::run_if_asked) first thing in `main`, or another shim is given.
#[derive(Clone, Debug)]
pub struct ProcessRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    options: ProcessOptions,
    capabilities: Capabilities,
    limitations: Vec<String>,
    /// Whether this process may create namespaces.
    may_isolate: bool,
    shim: Arc<ShimProgram>,
    kinds: Arc<[Arc<dyn ContainerBackend>]>,
    images: AllImages,
    hints: HintBroadcaster,
    table: Mutex<Table>,
    /// What changes a pod is done one after the other.
    turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

fn missing(op: &'static str, id: &str) -> Error {
    Error::new(ErrorKind::NotFound, op, id)
}

impl ProcessRuntime {
    /// Takes over what runs from an earlier agent.
    ///
    /// # Errors
    /// The folder cannot be used.
    pub async fn open(env: Env, options: ProcessOptions) -> Result<Self> {
        Self::open_with(env, options, Vec::new()).await
    }

    /// As [`open`](Self::open), with other kinds of containers, which are asked first.
    ///
    /// # Errors
    /// The folder cannot be used.
    pub async fn open_with(
        env: Env,
        options: ProcessOptions,
        kinds: Vec<Arc<dyn ContainerBackend>>,
    ) -> Result<Self> {
        let dir = options.run_dir.clone();
        let subject = dir.display().to_string();
        // The folder's path, a name of 16 digits, and "/s" twice
        if subject.len() + 20 > 107 || !dir.is_absolute() {
            let why = "the run directory must be an absolute path of at most 87 bytes".into();
            return Err(Error::new(ErrorKind::InvalidConfig(why), "open", subject));
        }
        private_dir(&dir).map_err(|e| Error::failed("open", &subject, e))?;
        let mut capabilities = Capabilities::new("luthier", NetworkOwner::Host);
        capabilities.exec = true;
        capabilities.tty = true;
        capabilities.port_forward = true;
        capabilities.adopts_after_restart = true;
        capabilities.own_root = !kinds.is_empty();
        capabilities.images = vec![programs::SCHEME.into()];
        if !kinds.is_empty() {
            capabilities.images.push(String::new());
        }
        let mut limitations = options.limitations.clone();
        let limits = match features::probe_limits(&group_root(&dir)) {
            Ok(limits) => {
                (capabilities.limits, capabilities.resize) = (true, true);
                let all = [Feature::MemoryLimit, Feature::CpuLimit, Feature::PidsLimit];
                let missing = all.iter().filter(|limit| !limits.contains(limit));
                limitations.extend(missing.map(|limit| {
                    format!("{limit} is refused: its cgroup controller is not available")
                }));
                limits
            }
            Err(e) => {
                limitations.push(format!(
                    "no control groups ({e}): containers with limits are refused"
                ));
                BTreeSet::new()
            }
        };
        let mounts = os::may_unshare(nix::sched::CloneFlags::CLONE_NEWNS).is_ok();
        if !mounts {
            limitations.push(programs::EXPOSED.into());
        }
        let may_isolate = crate::shim::may_isolate().is_ok();
        capabilities.shared_pids = may_isolate;
        capabilities.user_namespaces = may_isolate && !kinds.is_empty() && has_user_namespaces();
        if options.pod_network {
            let network = || os::may_unshare(nix::sched::CloneFlags::CLONE_NEWNET);
            match crate::shim::may_isolate().and_then(|()| network()) {
                Ok(()) => capabilities.network = NetworkOwner::Agent,
                Err(e) => limitations.push(format!(
                    "pods use the node's network: network namespaces are not allowed here ({e})"
                )),
            }
        }
        let of_host = features::of_host_programs(&limits, mounts);
        capabilities = capabilities.with_features(programs::SCHEME, of_host);
        if !kinds.is_empty() {
            let declared: Vec<_> = kinds.iter().map(|kind| kind.features()).collect();
            capabilities = capabilities.with_features("", features::of_images(&limits, &declared));
        }
        let denied = options.deny_host_programs;
        if denied {
            let refused = &mut capabilities.refused_images;
            refused.insert(programs::SCHEME.into(), programs::DENIED.into());
        }
        let kinds: Arc<[Arc<dyn ContainerBackend>]> = kinds
            .into_iter()
            .chain([Arc::new(HostPrograms { mounts, denied }) as Arc<dyn ContainerBackend>])
            .collect();
        let runtime = Self {
            inner: Arc::new(Inner {
                env,
                shim: Arc::new(ShimProgram::new(&options.shim, may_isolate)),
                options,
                capabilities,
                limitations,
                may_isolate,
                images: AllImages(kinds.clone()),
                kinds,
                hints: HintBroadcaster::default(),
                table: Mutex::default(),
                turns: Mutex::default(),
            }),
        };
        runtime.adopt().await;
        Ok(runtime)
    }

    /// Ends everything that any runtime of this folder left on the machine, and the folder.
    ///
    /// # Errors
    /// Something cannot be removed.
    pub async fn purge(env: &Env, options: &ProcessOptions) -> Result<()> {
        leftovers::purge(env, &options.run_dir)
            .await
            .map_err(|e| Error::failed("purge", options.run_dir.display().to_string(), e))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.inner
            .table
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes a sandbox and tells of it.
    fn change(&self, id: &SandboxId, f: impl FnOnce(&mut Entry) -> bool) {
        let changed = self.table().change(id, f);
        if let Some(uid) = changed {
            self.inner.hints.changed(&uid);
        }
    }

    /// Runs work on a pod after earlier work on it, to its end, even if the caller leaves.
    async fn in_turn<T: Send + 'static>(
        &self,
        op: &'static str,
        pod_uid: &str,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let turn = {
            let mut turns = self
                .inner
                .turns
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            turns.retain(|_, turn| turn.strong_count() > 0);
            match turns.get(pod_uid).and_then(Weak::upgrade) {
                Some(turn) => turn,
                None => {
                    let turn = Arc::default();
                    turns.insert(pod_uid.to_owned(), Arc::downgrade(&turn));
                    turn
                }
            }
        };
        let task = self
            .inner
            .env
            .spawn(format!("{op} for {pod_uid}"), async move {
                let _turn = turn.lock().await;
                work.await
            });
        task.await
            .map_err(|gone| Error::new(ErrorKind::Unavailable, op, pod_uid).with_source(gone))?
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let done = self.inner.env.blocking(work).await;
        done.map_err(io::Error::other)?
    }
}

/// The control group below which all of a runtime's lie.
fn group_root(run_dir: &Path) -> PathBuf {
    let name = run_dir.file_name().unwrap_or_default().to_string_lossy();
    format!("luthier-{name}").into()
}

/// Returns whether the kernel offers user namespaces and idmapped mounts. Whether a file system
/// supports those shows when a container starts.
fn has_user_namespaces() -> bool {
    let limit = std::fs::read_to_string("/proc/sys/user/max_user_namespaces");
    limit.is_ok_and(|limit| limit.trim() != "0") && os::has_mount_setattr()
}
