//! The configuration of a container.

use crate::options::options;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

/// A container ID. The runtime chooses it; it is unique on the node and never reused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContainerId(pub String);

impl std::fmt::Display for ContainerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

options! {
    /// The configuration of a container. `(name, attempt)` identifies it within its sandbox.
    ///
    /// ```
    /// use luthier_runtime::{ContainerConfig, Feature};
    ///
    /// let config = ContainerConfig::new("web", "nginx:1.27")
    ///     .with_env([("PORT".to_owned(), "8080".to_owned())])
    ///     .with_read_only_root(true);
    /// assert!(config.features().contains(&Feature::ReadOnlyRoot));
    /// ```
    ContainerConfig(
        /// The container's name in the pod.
        name: String,
        /// The image, as written in the pod spec. [`Capabilities::images`](crate::Capabilities)
        /// lists the forms that a runtime accepts.
        image: String,
    ) {
        /// The [`Image::id`](crate::Image) that the caller has checked, unless empty. That image
        /// runs even if the tag in `image` has moved since.
        image_id / with_image_id: String,
        /// The attempt number among containers of this name, starting at 0.
        attempt / with_attempt: u32,
        /// The command that replaces the image's entrypoint, unless empty.
        command / with_command: Vec<String>,
        /// The arguments. The image's default arguments apply only if this and `command` are empty.
        args / with_args: Vec<String>,
        /// Environment variables added to the image's. For a duplicate name the last value wins.
        env / with_env: Vec<(String, String)>,
        /// The working directory. Defaults to the image's if empty.
        working_dir / with_working_dir: String,
        /// The mounts. They are applied parents first, and otherwise in this order.
        mounts / with_mounts: Vec<Mount>,
        /// The host device nodes to expose.
        devices / with_devices: Vec<Device>,
        /// The qualified names of CDI devices, such as `nvidia.com/gpu=0`. The runtime applies
        /// the edits that the node's spec files have for them.
        cdi_devices / with_cdi_devices: Vec<String>,
        /// Whether stdin stays open for [`attach`](crate::StreamRequest::Attach). Otherwise it is
        /// empty.
        stdin / with_stdin: bool,
        /// Whether stdin is closed permanently when the first attached session ends.
        stdin_once / with_stdin_once: bool,
        /// Whether to allocate a resizable TTY, which merges stdout and stderr.
        tty / with_tty: bool,
        /// The user and groups that the process runs as.
        user / with_user: User,
        /// Capabilities to add, such as `NET_ADMIN` (without `CAP_`), or `ALL`.
        add_capabilities / with_add_capabilities: Vec<String>,
        /// Capabilities to drop. The order is containerd's: add `ALL`, drop `ALL`, add names, drop
        /// names.
        drop_capabilities / with_drop_capabilities: Vec<String>,
        /// Whether the container gets all capabilities and devices, and has no masked paths or
        /// seccomp profile.
        privileged / with_privileged: bool,
        /// Whether the root file system is read-only.
        read_only_root / with_read_only_root: bool,
        /// Whether `no_new_privs` is set, so that no program gains privileges, such as by setuid.
        no_new_privileges / with_no_new_privileges: bool,
        /// The seccomp profile.
        seccomp / with_seccomp: Seccomp,
        /// The AppArmor profile.
        app_armor / with_app_armor: AppArmor,
        /// The SELinux label.
        se_linux / with_se_linux: Option<SeLinux>,
        /// Whether `/proc` and `/sys/firmware` are left without masked and read-only paths.
        unmasked_proc / with_unmasked_proc: bool,
        /// Whether to ignore the user's groups in the image's `/etc/group`.
        strict_groups / with_strict_groups: bool,
        /// A running container of the sandbox whose PID namespace this one joins
        /// (`targetContainerName`). Needs [`Capabilities::shared_pids`](crate::Capabilities).
        pid_target / with_pid_target: Option<ContainerId>,
        /// The resource limits and weights.
        resources / with_resources: Resources,
        /// The log file, relative to the sandbox's log directory. If empty, no log is written.
        log_path / with_log_path: PathBuf,
        /// The stop signal, such as `SIGQUIT`. If empty, the image's is used, or else `SIGTERM`.
        stop_signal / with_stop_signal: String,
        /// Labels, which are stored and returned in the container's status.
        labels / with_labels: BTreeMap<String, String>,
        /// Annotations, which are stored and returned in the container's status. Those below
        /// `cdi.k8s.io/` name more CDI devices, so they must never be copied from a pod.
        annotations / with_annotations: BTreeMap<String, String>,
        /// The name of the container's pod.
        pod_name / with_pod_name: String,
        /// The namespace of the container's pod.
        pod_namespace / with_pod_namespace: String,
        /// The labels of the container's pod. They are not stored.
        pod_labels / with_pod_labels: BTreeMap<String, String>,
        /// The annotations of the container's pod. They are not stored.
        pod_annotations / with_pod_annotations: BTreeMap<String, String>,
        /// Whether the container is expected to exit, as an init container or that of a Job is.
        runs_to_completion / with_runs_to_completion: bool,
        /// The commands of the container's lifecycle hooks. The agent runs them; a simulated
        /// runtime needs the list to tell them from probes.
        hook_commands / with_hook_commands: Vec<Vec<String>>,
        /// Runtime-specific options. The runtime rejects an unknown key.
        extensions / with_extensions: BTreeMap<String, String>,
    }
}

/// The prefix of the annotations whose values are lists of CDI devices, separated by commas.
pub(crate) const CDI_ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

impl ContainerConfig {
    /// Returns the CDI devices in [`cdi_devices`](Self::cdi_devices) and then those in
    /// [`annotations`](Self::annotations), each once.
    pub fn requested_cdi_devices(&self) -> Vec<&str> {
        let annotated = (self.annotations.iter())
            .filter(|(key, _)| key.starts_with(CDI_ANNOTATION_PREFIX))
            .flat_map(|(_, names)| names.split(','));
        let all = self.cdi_devices.iter().map(String::as_str).chain(annotated);

        let mut seen = BTreeSet::new();
        all.filter(|name| seen.insert(*name)).collect()
    }
}

/// The user and groups of a container.
///
/// An ID that is `None` comes from the image, and otherwise defaults to root. For a host program it
/// defaults to the agent's user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user ID (`runAsUser`).
    pub uid: Option<u32>,
    /// The primary group ID (`runAsGroup`).
    pub gid: Option<u32>,
    /// Group IDs in addition to those from the image's `/etc/group`.
    pub supplemental_groups: Vec<u32>,
}

/// A bind mount of a host file or directory. The caller resolves any `subPath`.
///
/// ```
/// use luthier_runtime::{Mount, Propagation};
///
/// let mount = Mount::new("/srv/config", "/etc/app").with_read_only(true);
/// assert!(mount.read_only);
/// assert_eq!(mount.propagation, Propagation::Private);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mount {
    /// The source path on the host, which must exist.
    pub host_path: PathBuf,
    /// The absolute target path in the container.
    pub container_path: PathBuf,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The mount propagation mode.
    pub propagation: Propagation,
    /// Whether the mount and all its submounts are read-only. Needs [`Propagation::Private`].
    pub recursive_read_only: bool,
    /// Whether the files are copies that the caller writes for this pod, as those of a ConfigMap
    /// are. A runtime without [`Feature::ReadOnlyMounts`](crate::Feature) may then ignore
    /// `read_only`.
    pub generated: bool,
    /// Whether a runtime that confines containers with SELinux gives the files the container's
    /// label. It is for a workload's own volumes, never for files that the host uses.
    pub relabel: bool,
}

impl Mount {
    /// Creates a writable mount with private propagation.
    pub fn new(host_path: impl Into<PathBuf>, container_path: impl Into<PathBuf>) -> Self {
        Self {
            host_path: host_path.into(),
            container_path: container_path.into(),
            read_only: false,
            propagation: Propagation::Private,
            recursive_read_only: false,
            generated: false,
            relabel: false,
        }
    }

    /// Sets whether the mount and all its submounts are read-only.
    #[must_use]
    pub fn with_recursive_read_only(mut self, recursive: bool) -> Self {
        self.recursive_read_only = recursive;
        self
    }

    /// Sets whether its files are copies that the caller writes for this pod.
    #[must_use]
    pub fn with_generated(mut self, generated: bool) -> Self {
        self.generated = generated;
        self
    }

    /// Sets whether its files get the container's SELinux label.
    #[must_use]
    pub fn with_relabel(mut self, relabel: bool) -> Self {
        self.relabel = relabel;
        self
    }

    /// Sets whether it is read-only.
    #[must_use]
    pub fn with_read_only(mut self, read_only: bool) -> Self {
        self.read_only = read_only;
        self
    }

    /// Sets its propagation.
    #[must_use]
    pub fn with_propagation(mut self, propagation: Propagation) -> Self {
        self.propagation = propagation;
        self
    }
}

/// A mount propagation mode, which controls the visibility of submounts created later.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// No submounts propagate (`rprivate`).
    #[default]
    Private,
    /// The host's submounts appear in the container (`rslave`).
    HostToContainer,
    /// Submounts propagate in both directions (`rshared`).
    Bidirectional,
}

/// A device node of the host, or a link to one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The path of the device node on the host.
    pub host_path: PathBuf,
    /// The path of the device node in the container, which need not be in `/dev`.
    pub container_path: PathBuf,
    /// The cgroup device permissions: any of `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// A seccomp profile, which restricts a container's system calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Seccomp {
    /// No filter: all system calls are allowed.
    #[default]
    Unconfined,
    /// The runtime's default profile.
    RuntimeDefault,
    /// The profile in the file at this host path.
    Localhost(PathBuf),
}

/// An AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum AppArmor {
    /// No profile.
    #[default]
    Unconfined,
    /// The runtime's default profile.
    RuntimeDefault,
    /// The profile of this name, which is loaded on the host.
    Localhost(String),
}

options! {
    /// An SELinux label. The runtime chooses the parts that are empty.
    SeLinux() {
        /// The SELinux user.
        user / with_user: String,
        /// The SELinux role.
        role / with_role: String,
        /// The SELinux type.
        kind / with_kind: String,
        /// The SELinux level.
        level / with_level: String,
    }
}

/// Resource limits and weights. `None` means no limit, or the system's default. In an update, a
/// memory, CPU or pids limit that is not positive lifts the limit.
///
/// ```
/// use luthier_runtime::{Feature, Resources};
///
/// let mut resources = Resources::default();
/// resources.memory_limit = Some(64 << 20);
/// assert_eq!(Vec::from_iter(resources.features()), [Feature::MemoryLimit]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// The relative CPU weight, from 2 to 262144. One CPU corresponds to 1024.
    pub cpu_shares: Option<u64>,
    /// The CFS quota: CPU time in microseconds per period.
    pub cpu_quota: Option<i64>,
    /// The CFS period in microseconds. Defaults to 100,000.
    pub cpu_period: Option<u64>,
    /// The memory limit in bytes.
    pub memory_limit: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids_limit: Option<i64>,
    /// The OOM score adjustment, from -1000 (never OOM-killed) to 1000 (killed first).
    pub oom_score_adj: Option<i32>,
    /// The bytes of swap that may be used in addition to `memory_limit`. `None` allows none to a
    /// container with a memory limit, and leaves others unrestricted.
    pub swap_limit: Option<u64>,
    /// The limits on huge pages in bytes, by page size in bytes. Other sizes are not limited.
    pub hugepage_limits: BTreeMap<u64, u64>,
    /// Whether an OOM kill ends all of a container's processes. Only cgroup v2 can do that.
    pub oom_group: bool,
}

impl Resources {
    /// Returns whether no field is set.
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// Overwrites the fields that `update` sets.
    #[cfg(any(feature = "process", feature = "simulated"))]
    pub(crate) fn merge(&mut self, update: &Self) {
        self.cpu_shares = update.cpu_shares.or(self.cpu_shares);
        self.cpu_quota = update.cpu_quota.or(self.cpu_quota);
        self.cpu_period = update.cpu_period.or(self.cpu_period);
        self.memory_limit = update.memory_limit.or(self.memory_limit);
        self.pids_limit = update.pids_limit.or(self.pids_limit);
        self.oom_score_adj = update.oom_score_adj.or(self.oom_score_adj);
        self.swap_limit = update.swap_limit.or(self.swap_limit);
        self.hugepage_limits.extend(&update.hugepage_limits);
        self.oom_group |= update.oom_group;
    }
}

/// The result of [`exec_sync`](crate::ContainerRuntime::exec_sync).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOutput {
    /// The exit code, or 128 plus the signal number if the process was killed.
    pub code: i32,
    /// The first [`MAX_EXEC_OUTPUT_BYTES`] bytes of its standard output.
    pub stdout: Vec<u8>,
    /// The first [`MAX_EXEC_OUTPUT_BYTES`] bytes of its standard error.
    pub stderr: Vec<u8>,
}

/// The maximum number of bytes that [`exec_sync`](crate::ContainerRuntime::exec_sync) keeps of each
/// output stream. The rest is read and discarded.
pub const MAX_EXEC_OUTPUT_BYTES: usize = 16 << 20;

/// The grace period that makes [`stop`](crate::ContainerRuntime::stop) kill immediately.
pub const NO_GRACE: Duration = Duration::ZERO;
