//! A daemonless runtime for local containers, with one [shim](crate::shim) per pod.

mod backend;
mod cleanup;
mod client;
mod companion;
mod features;
mod host_programs;
mod isolation;
mod lifecycle;
mod meter;
mod netns;
mod placement;
mod record;
mod runtime_impl;
mod session;
mod shims;
mod table;
mod waiver;

pub use backend::{ContainerBackend, PrepareContext, PreparedContainer};
pub use companion::Companion;
pub use meter::PodMeter;
pub use netns::socket_in;

use crate::{
    Capabilities, Error, ErrorKind, HintBroadcaster, LimitationCause, MappedIds, NetworkOwner,
    Result, RuntimeStatus, SandboxId, Shim, mapped_ids::SUBORDINATE_IDS_REMEDY, options::options,
    os, shim::ShimProgram,
};
use backend::AllImages;
use host_programs::HostPrograms;
use luthier_env::{Env, Rights, lock};
use luthier_macros::compiled_once;
use placement::Placement;
use record::private_dir;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, Weak},
};
use table::{Entry, Table};

options! {
    /// The options of a [`ProcessRuntime`].
    ///
    /// ```
    /// use luthier_runtime::{ProcessOptions, Shim};
    ///
    /// let options = ProcessOptions::new("/run/example").with_pod_network(true);
    /// assert_eq!(options.shim, Shim::Reexec);
    /// ```
    ProcessOptions(
        /// The directory for sockets and state, for this runtime's exclusive use and preferably on
        /// a file system that a reboot clears. The path must be short, because socket paths are
        /// limited to 107 bytes. Its last component also names the root cgroup.
        run_dir: PathBuf,
    ) {
        /// The shim executable.
        shim / with_shim: Shim,
        /// Further limitations of this machine, to be reported in the runtime's status.
        limitations / with_limitations: Vec<String>,
        /// Further limitations whose causes are known.
        limitations_with_causes / with_limitations_with_causes: Vec<(LimitationCause, String)>,
        /// Whether a sandbox without `host_network` gets a network namespace, which
        /// `create_sandbox` returns as [`AttachTo`](crate::SandboxNetwork::AttachTo). Otherwise,
        /// and without root, all pods use the node's network: see [`Capabilities::network`].
        pod_network / with_pod_network: bool,
        /// Whether to reject `host:` programs, which can read the node's files. Those already
        /// running are unaffected.
        deny_host_programs / with_deny_host_programs: bool,
        /// Whether new pods inherit the resource limits and the CPU affinity of this process, in
        /// place of fixed limits and all CPUs.
        inherit_limits / with_inherit_limits: bool,
        /// The path of the node's network namespace, if that is not this process's. Sandboxes with
        /// `host_network` join it, unless they have
        /// [`machine_network`](crate::SandboxConfig::machine_network).
        node_network / with_node_network: Option<PathBuf>,
        /// The IDs that the machine has for this process, if it is the root of a user namespace.
        /// Host programs then run as they do without root: under those IDs, without capabilities,
        /// and with their volumes below `$CONTAINER_SANDBOX_MOUNT_POINT`.
        host_user / with_host_user: Option<crate::ContainerUser>,
    }
}

/// A runtime that runs host programs as containers, and other containers through
/// [`ContainerBackend`]s. Clones share the same state.
///
/// The image `host:/bin/sh` is the program `/bin/sh`. Command, arguments, environment, working
/// directory, user and limits work as in any container. The program sees the host's files and
/// processes, and uses its sandbox's network. As root, limits are enforced by cgroups, and volumes
/// are mounted at their target paths in a private mount namespace. Otherwise limits are rejected,
/// and volumes appear below `$CONTAINER_SANDBOX_MOUNT_POINT`.
///
/// A host program starts from the agent's capabilities, and can have fewer, `no_new_privileges` and
/// a seccomp profile. Without root, dropped capabilities and a profile imply `no_new_privileges`.
/// None of that hides the node's files, the agent's keys among them, from the program's user:
/// [`deny_host_programs`](ProcessOptions::deny_host_programs) turns host programs off.
///
/// # In a user namespace
/// The root of a user namespace counts as root, with the IDs that are mapped there
/// ([`Capabilities::mapped_ids`]) and the cgroup v2 that is delegated to it. Limits whose
/// controllers it lacks are [`waived`](Capabilities::waived). Pods get no user namespace of their
/// own.
///
/// # Guarantees
/// - Containers outlive the agent, and [`open`](Self::open) adopts them. None is started twice.
///   As root, their shims are outside the agent's cgroup, so stopping its service spares them.
/// - When a container's main process exits, all others are killed before the exit is reported.
/// - A pod's namespaces exist when `create_sandbox` returns, and outlive the agent. With
///   [`pod_network`](ProcessOptions::pod_network), `lo` is up, and the path of the network
///   namespace stays valid until `remove_sandbox`. Port-forward and `dial` connect from inside it.
/// - A sysctl is set in the pod's own network or IPC namespace, or the sandbox is rejected.
/// - A container that needs a [`Feature`](crate::Feature) that this machine lacks is rejected.
/// - A shim of an earlier release starts no container whose restrictions it would ignore. Its
///   sandbox is stopped, so that the caller creates a new one; but the first attempt of a container
///   beside running ones is only rejected.
/// - [`purge`](Self::purge) leaves no process, cgroup, mount or file of the run directory behind.
///
/// # Assumptions
/// The program calls [`run_if_asked`](crate::shim::run_if_asked) at the start of `main`, or
/// [`ProcessOptions::shim`] names another executable.
#[derive(Clone, Debug)]
pub struct ProcessRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    options: ProcessOptions,
    capabilities: Capabilities,
    status: RuntimeStatus,
    /// Whether this process may create namespaces.
    may_isolate: bool,
    placement: Arc<Placement>,
    backends: Arc<[Arc<dyn ContainerBackend>]>,
    images: AllImages,
    hints: HintBroadcaster,
    table: Mutex<Table>,
    /// The locks that serialize changes to each pod, by pod UID.
    pod_locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

fn not_found(op: &'static str, id: &str) -> Error {
    Error::new(ErrorKind::NotFound, op, id)
}

impl ProcessRuntime {
    /// Opens the runtime and adopts the pods that a previous agent left.
    ///
    /// # Errors
    /// The run directory cannot be used. If the program cannot serve as [its shim](Shim::check),
    /// each `create_sandbox` fails.
    pub async fn open(env: Env, options: ProcessOptions) -> Result<Self> {
        Self::open_with(env, options, Vec::new()).await
    }

    /// Opens the runtime like [`open`](Self::open), with additional backends. They are tried before
    /// host programs.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    #[compiled_once(Self)]
    pub async fn open_with(
        env: Env,
        options: ProcessOptions,
        backends: Vec<Arc<dyn ContainerBackend>>,
    ) -> Result<Self> {
        let dir = options.run_dir.clone();
        let subject = dir.display().to_string();
        // A socket path adds a slash, a 16-digit sandbox ID and "/s", which fit in 20 bytes
        if subject.len() + 20 > 107 || !dir.is_absolute() {
            let why = "the run directory must be an absolute path of at most 87 bytes".into();
            return Err(Error::new(ErrorKind::InvalidConfig(why), "open", subject));
        }
        private_dir(&dir).map_err(|e| Error::failed("open", &subject, e))?;
        record::check_versions(&dir).map_err(|e| Error::failed("open", &subject, e))?;
        let mut capabilities = Capabilities::new("luthier", NetworkOwner::Host);
        capabilities.exec = true;
        capabilities.tty = true;
        capabilities.port_forward = true;
        capabilities.adopts_after_restart = true;
        capabilities.own_root = !backends.is_empty();
        capabilities.images = vec![host_programs::SCHEME.into()];
        if !backends.is_empty() {
            capabilities.images.push(String::new());
        }
        let mut status = RuntimeStatus::ready(env!("CARGO_PKG_VERSION"));
        status.limitations.clone_from(&options.limitations);
        for (cause, sentence) in &options.limitations_with_causes {
            status.add_limitation(*cause, sentence);
        }
        let may_isolate = crate::shim::may_isolate().is_ok();
        let program = ShimProgram::new(&options.shim, may_isolate, options.inherit_limits);
        let placed = env.blocking(move || Placement::open(program, &dir)).await;
        let (placement, limits) = placed.map_err(|e| Error::failed("open", &subject, e))?;
        let mapped_ids = MappedIds::of_namespace_root();
        capabilities.limits = limits.is_ok();
        capabilities.resize = limits.is_ok() || mapped_ids.is_some();
        let limits = match limits {
            limits if mapped_ids.is_some() => {
                let limits = limits.unwrap_or_else(|error| {
                    tracing::debug!(%error, "no cgroup is delegated");
                    BTreeSet::new()
                });
                capabilities.waived = waiver::waived(&limits);
                if let Some(sentence) = waiver::limitation(&capabilities.waived) {
                    status.add_limitation(LimitationCause::NoCgroupDelegation, sentence);
                }
                limits
            }
            Ok(limits) => {
                let all = waiver::USUAL_LIMITS;
                for limit in all.iter().filter(|limit| !limits.contains(limit)) {
                    status.add_limitation(
                        LimitationCause::NoCgroupController,
                        format!("{limit} is refused: its cgroup controller is not available"),
                    );
                }
                limits
            }
            Err(e) => {
                status.add_limitation(
                    LimitationCause::NoCgroups,
                    format!("no cgroups ({e}): containers with limits are refused"),
                );
                BTreeSet::new()
            }
        };
        let mounts = os::may_unshare(nix::sched::CloneFlags::CLONE_NEWNS).is_ok();
        if !mounts {
            status.add_limitation(
                LimitationCause::NoPrivileges,
                host_programs::NO_MOUNTS_LIMITATION,
            );
        }
        capabilities.shared_pids = may_isolate;
        // Only the machine's root may idmap the mounts of a disk
        capabilities.user_namespaces =
            may_isolate && !backends.is_empty() && mapped_ids.is_none() && has_user_namespaces();
        if mapped_ids.as_ref().is_some_and(MappedIds::is_single) && !backends.is_empty() {
            status.add_limitation(
                LimitationCause::NoSubordinateIds,
                format!(
                    "without subordinate IDs containers run only as user and group 0: \
                 {SUBORDINATE_IDS_REMEDY}"
                ),
            );
        }
        capabilities.mapped_ids = mapped_ids;
        if options.pod_network {
            let network = || os::may_unshare(nix::sched::CloneFlags::CLONE_NEWNET);
            match crate::shim::may_isolate().and_then(|()| network()) {
                Ok(()) => capabilities.network = NetworkOwner::Agent,
                Err(e) => status.add_limitation(
                    LimitationCause::NoPrivileges,
                    format!(
                        "pods use the node's network: network namespaces are not allowed here ({e})"
                    ),
                ),
            }
        }
        capabilities.node_network = options.node_network.is_some();
        let user = options.host_user.clone();
        capabilities.fixed_host_user = user.is_some();
        let mounts = mounts && user.is_none();
        let rights = Rights::probe();
        let as_root = (rights.is_root() && user.is_none()).then_some(rights);
        let of_host = features::of_host_programs(&limits, mounts, as_root);
        capabilities = capabilities.with_features(host_programs::SCHEME, of_host);
        if !backends.is_empty() {
            let declared: Vec<_> = backends.iter().map(|backend| backend.features()).collect();
            capabilities = capabilities.with_features("", features::of_images(&limits, &declared));
        }
        let denied = options.deny_host_programs;
        if denied {
            let refused = &mut capabilities.refused_images;
            refused.insert(
                host_programs::SCHEME.into(),
                host_programs::DENIED_REASON.into(),
            );
        }
        let backends: Arc<[Arc<dyn ContainerBackend>]> = backends
            .into_iter()
            .chain([Arc::new(HostPrograms {
                mounts,
                denied,
                user,
                rights,
            }) as Arc<dyn ContainerBackend>])
            .collect();
        let runtime = Self {
            inner: Arc::new(Inner {
                env,
                placement: Arc::new(placement),
                options,
                capabilities,
                status,
                may_isolate,
                images: AllImages(backends.clone()),
                backends,
                hints: HintBroadcaster::default(),
                table: Mutex::default(),
                pod_locks: Mutex::default(),
            }),
        };
        runtime.adopt().await;
        Ok(runtime)
    }

    /// Kills all pods of this run directory, and removes their cgroups and the directory itself.
    ///
    /// # Errors
    /// A process cannot be killed, or a cgroup or file cannot be removed.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, options: &ProcessOptions) -> Result<()> {
        cleanup::purge(env, &options.run_dir)
            .await
            .map_err(|e| Error::failed("purge", options.run_dir.display().to_string(), e))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.inner.table)
    }

    /// Applies `f` to a sandbox, and sends a hint if `f` reports a change.
    fn change(&self, id: &SandboxId, f: impl FnOnce(&mut Entry) -> bool) {
        let changed = self.table().change(id, f);
        if let Some(uid) = changed {
            self.inner.hints.changed(&uid);
        }
    }

    /// Runs `work` under the pod's lock. It runs to completion even if the caller is cancelled.
    async fn with_pod_lock<T: Send + 'static>(
        &self,
        op: &'static str,
        pod_uid: &str,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let pod_lock = {
            let mut pod_locks = lock(&self.inner.pod_locks);
            pod_locks.retain(|_, pod_lock| pod_lock.strong_count() > 0);
            match pod_locks.get(pod_uid).and_then(Weak::upgrade) {
                Some(pod_lock) => pod_lock,
                None => {
                    let pod_lock = Arc::default();
                    pod_locks.insert(pod_uid.to_owned(), Arc::downgrade(&pod_lock));
                    pod_lock
                }
            }
        };
        let task = self
            .inner
            .env
            .spawn(format!("{op} for {pod_uid}"), async move {
                let _guard = pod_lock.lock().await;
                work.await
            });
        task.await
            .map_err(|error| Error::new(ErrorKind::Unavailable, op, pod_uid).with_source(error))?
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let done = self.inner.env.blocking(work).await;
        done.map_err(io::Error::other)?
    }
}

/// Returns whether the kernel offers user namespaces and idmapped mounts. Whether a file system
/// supports those shows when a container starts.
fn has_user_namespaces() -> bool {
    let limit = std::fs::read_to_string("/proc/sys/user/max_user_namespaces");
    limit.is_ok_and(|limit| limit.trim() != "0") && os::has_mount_setattr()
}
