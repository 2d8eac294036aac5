use crate::options::options;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// A container's name, chosen by the runtime; unique on the node and never used twice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContainerId(pub String);

impl std::fmt::Display for ContainerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

options! {
    /// A container in a sandbox. `(name, attempt)` names it there.
    ContainerConfig(
        /// Its name in the pod.
        name: String,
        /// Which image, as the pod's spec says it. [`Capabilities::images`](crate::Capabilities) lists the forms a runtime takes.
        image: String,
    ) {
        /// The [`Image::id`](crate::Image) that the caller has checked, unless empty. That image
        /// runs even if the tag in `image` has moved since.
        image_id / with_image_id: String,
        /// Counts the containers of one name, from 0.
        attempt / with_attempt: u32,
        /// Takes the place of the image's entry point, unless empty.
        command / with_command: Vec<String>,
        /// Takes the place of the image's default arguments, unless both this and `command` are empty.
        args / with_args: Vec<String>,
        /// On top of the image's own; of two with one name the later counts.
        env / with_env: Vec<(String, String)>,
        /// The image's own when empty.
        working_dir / with_working_dir: String,
        /// Mounted parents first, and otherwise in this order.
        mounts / with_mounts: Vec<Mount>,
        /// Device nodes of the host.
        devices / with_devices: Vec<Device>,
        /// Keeps standard input open for [`attach`](crate::StreamRequest::Attach); otherwise it is empty.
        stdin / with_stdin: bool,
        /// Closes standard input for good when the first attached session ends.
        stdin_once / with_stdin_once: bool,
        /// Runs on a terminal: one output stream, sizes that change.
        tty / with_tty: bool,
        /// Who it runs as.
        user / with_user: User,
        /// Names such as `NET_ADMIN`, without `CAP_`; `ALL` is all.
        add_capabilities / with_add_capabilities: Vec<String>,
        /// As above. The order is containerd's: add `ALL`, drop `ALL`, add names, drop names.
        drop_capabilities / with_drop_capabilities: Vec<String>,
        /// All capabilities and devices, no masked paths, no seccomp profile.
        privileged / with_privileged: bool,
        /// The root file system is read-only.
        read_only_root / with_read_only_root: bool,
        /// Nothing it runs gains rights, by set-uid or otherwise.
        no_new_privileges / with_no_new_privileges: bool,
        /// Which system calls it may make.
        seccomp / with_seccomp: Seccomp,
        /// The AppArmor profile.
        app_armor / with_app_armor: AppArmor,
        /// The SELinux label.
        se_linux / with_se_linux: Option<SeLinux>,
        /// Leaves `/proc` and `/sys/firmware` without masked and read-only paths.
        unmasked_proc / with_unmasked_proc: bool,
        /// Ignores the groups that the image's `/etc/group` gives the user.
        strict_groups / with_strict_groups: bool,
        /// A running container of the sandbox whose PID namespace this one joins
        /// (`targetContainerName`). Needs [`Capabilities::shared_pids`](crate::Capabilities).
        pid_target / with_pid_target: Option<ContainerId>,
        /// Limits and weights.
        resources / with_resources: Resources,
        /// The log file, relative to the sandbox's log directory; none when empty.
        log_path / with_log_path: PathBuf,
        /// How it is asked to end, such as `SIGQUIT`; the image's own or `SIGTERM` when empty.
        stop_signal / with_stop_signal: String,
        /// Kept and given back in views.
        labels / with_labels: BTreeMap<String, String>,
        /// Kept and given back in views.
        annotations / with_annotations: BTreeMap<String, String>,
        /// What no other runtime has. A key that the runtime does not know is an error.
        extensions / with_extensions: BTreeMap<String, String>,
    }
}

/// Who a container runs as. What is `None` comes from the image, else it is root (a process runtime: the agent's own user).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// Numeric user.
    pub uid: Option<u32>,
    /// Numeric group.
    pub gid: Option<u32>,
    /// On top of those that the image's `/etc/group` gives.
    pub supplemental_groups: Vec<u32>,
}

/// A file or folder of the host, seen inside. Sub-paths are resolved by the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mount {
    /// On the host. It must exist.
    pub host_path: PathBuf,
    /// Inside, absolute.
    pub container_path: PathBuf,
    /// Nothing can be written through it.
    pub read_only: bool,
    /// Whether later mounts below it are seen.
    pub propagation: Propagation,
    /// Whether it and the mounts below it are read-only. Needs [`Propagation::Private`].
    pub recursive_read_only: bool,
    /// Whether the files are copies that the caller writes for this pod, as those of a ConfigMap
    /// are. A runtime without [`Feature::ReadOnlyMounts`](crate::Feature) may then ignore
    /// `read_only`.
    pub generated: bool,
}

impl Mount {
    /// A writable, private one.
    pub fn new(host_path: impl Into<PathBuf>, container_path: impl Into<PathBuf>) -> Self {
        Self {
            host_path: host_path.into(),
            container_path: container_path.into(),
            read_only: false,
            propagation: Propagation::Private,
            recursive_read_only: false,
            generated: false,
        }
    }

    /// Sets whether it and the mounts below it are read-only.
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

/// Whether mounts made later below a mount are seen on the other side.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// On neither side.
    #[default]
    Private,
    /// Those of the host are seen inside.
    HostToContainer,
    /// Both ways.
    Bidirectional,
}

/// A device node of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// On the host.
    pub host_path: PathBuf,
    /// Inside.
    pub container_path: PathBuf,
    /// Any of `r`, `w` and `m` (make).
    pub permissions: String,
}

/// Which system calls a container may make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Seccomp {
    /// All.
    #[default]
    Unconfined,
    /// What the runtime thinks wise.
    RuntimeDefault,
    /// What the profile at this path of the host says.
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
        /// The user.
        user / with_user: String,
        /// The role.
        role / with_role: String,
        /// The type.
        kind / with_kind: String,
        /// The level.
        level / with_level: String,
    }
}

/// Limits and weights; `None` is no limit, or the system's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// Relative weight, 2 to 262144; 1024 stands for one processor.
    pub cpu_shares: Option<u64>,
    /// Processor time in microseconds that may be used in each period.
    pub cpu_quota: Option<i64>,
    /// The period in microseconds; 100,000 when `None`.
    pub cpu_period: Option<u64>,
    /// Bytes.
    pub memory_limit: Option<u64>,
    /// Processes and threads.
    pub pids_limit: Option<i64>,
    /// -1000 (never killed for want of memory) to 1000 (first).
    pub oom_score_adj: Option<i32>,
}

impl Resources {
    /// Whether nothing is said here.
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

/// How a program ended that was run to its end inside a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOutput {
    /// Its exit code; 128 and the signal's number when it was killed.
    pub code: i32,
    /// The first [`MAX_EXEC_OUTPUT_BYTES`] bytes of its standard output.
    pub stdout: Vec<u8>,
    /// The first [`MAX_EXEC_OUTPUT_BYTES`] bytes of its standard error.
    pub stderr: Vec<u8>,
}

/// How much of each output [`exec_sync`](crate::ContainerRuntime::exec_sync) keeps; the rest is read and dropped.
pub const MAX_EXEC_OUTPUT_BYTES: usize = 16 << 20;

/// The grace period that makes [`stop`](crate::ContainerRuntime::stop) kill at once.
pub const NO_GRACE: Duration = Duration::ZERO;
