//! The status and resource usage of pods and containers.

use crate::{ContainerId, SandboxId, SandboxNetwork};
use luthier_env::WallTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

/// A snapshot of a pod's sandboxes and containers. It is empty for an unknown pod.
///
/// ```
/// let pod = luthier_runtime::PodStatus::new("pod-uid");
/// assert!(pod.sandbox().is_none() && pod.container("web").is_none());
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PodStatus {
    /// The pod's UID.
    pub pod_uid: String,
    /// A counter that increases with each change to this pod, for the lifetime of the runtime
    /// value. It is not comparable between pods.
    pub generation: u64,
    /// The sandboxes, oldest attempt first.
    pub sandboxes: Vec<SandboxStatus>,
    /// The containers, in order of creation.
    pub containers: Vec<ContainerStatus>,
}

impl PodStatus {
    /// Creates an empty status.
    pub fn new(pod_uid: impl Into<String>) -> Self {
        Self {
            pod_uid: pod_uid.into(),
            ..Self::default()
        }
    }

    /// Returns the newest sandbox.
    pub fn sandbox(&self) -> Option<&SandboxStatus> {
        self.sandboxes.iter().max_by_key(|s| s.attempt)
    }

    /// Returns the newest container with this name.
    pub fn container(&self, name: &str) -> Option<&ContainerStatus> {
        self.containers
            .iter()
            .filter(|c| c.name == name)
            .max_by_key(|c| c.attempt)
    }

    /// Returns the container with this ID.
    pub fn by_id(&self, id: &ContainerId) -> Option<&ContainerStatus> {
        self.containers.iter().find(|c| c.id == *id)
    }
}

/// The status of a sandbox.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SandboxStatus {
    /// The sandbox's ID.
    pub id: SandboxId,
    /// The attempt number from its configuration.
    pub attempt: u32,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// Whether containers can run in the sandbox. Once false, it stays false.
    pub ready: bool,
    /// The network that [`create_sandbox`](crate::ContainerRuntime::create_sandbox) returned.
    pub network: SandboxNetwork,
    /// The creation time.
    pub created: WallTime,
    /// The labels from its configuration.
    pub labels: BTreeMap<String, String>,
    /// The annotations from its configuration.
    pub annotations: BTreeMap<String, String>,
}

impl SandboxStatus {
    /// Creates the status of a ready sandbox without labels.
    pub fn new(id: SandboxId, attempt: u32, network: SandboxNetwork, created: WallTime) -> Self {
        Self {
            id,
            attempt,
            namespace: String::new(),
            name: String::new(),
            ready: true,
            network,
            created,
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        }
    }
}

/// The status of a container.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ContainerStatus {
    /// The container's ID.
    pub id: ContainerId,
    /// The ID of its sandbox.
    pub sandbox: SandboxId,
    /// The container's name in the pod.
    pub name: String,
    /// The attempt number from its configuration.
    pub attempt: u32,
    /// The image, as written in its configuration.
    pub image: String,
    /// The digest that the image resolved to, or the runtime's equivalent.
    pub image_id: String,
    /// The creation time.
    pub created: WallTime,
    /// The lifecycle state.
    pub state: State,
    /// Human-readable notes on settings that were clamped or skipped on this machine.
    pub notices: Vec<String>,
    /// The host directory that holds the container's changes to its root file system, if there is
    /// one. The container controls its content.
    pub writable_layer: Option<PathBuf>,
    /// The host directory that holds the volumes which the runtime created for the image's `VOLUME`
    /// paths, if there are any. They count towards the container's storage as its writable layer
    /// does. The container controls their content.
    pub anonymous_volumes: Option<PathBuf>,
    /// The labels from its configuration.
    pub labels: BTreeMap<String, String>,
    /// The annotations from its configuration.
    pub annotations: BTreeMap<String, String>,
    /// Whether the runtime knows that the container is not ready, so that no probe is needed. Only
    /// a simulated runtime can know that.
    pub unready: bool,
    /// The identity with which its first process starts, if the runtime knows it.
    pub user: Option<ContainerUser>,
}

impl ContainerStatus {
    /// Creates the status of a container in [`State::Created`].
    pub fn new(
        id: ContainerId,
        sandbox: SandboxId,
        name: impl Into<String>,
        attempt: u32,
        created: WallTime,
    ) -> Self {
        Self {
            id,
            sandbox,
            name: name.into(),
            attempt,
            image: String::new(),
            image_id: String::new(),
            created,
            state: State::Created,
            notices: Vec::new(),
            writable_layer: None,
            anonymous_volumes: None,
            unready: false,
            user: None,
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        }
    }
}

/// The user and groups of a process, as they are numbered in its container.
///
/// ```
/// let user = luthier_runtime::ContainerUser::new(1000, 2000, [3000, 2000, 3000]);
/// assert_eq!(user.supplemental_groups, [2000, 3000]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
// The records of runtimes store it, so the fields must keep their names.
#[cfg_attr(feature = "process", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct ContainerUser {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplemental group IDs in ascending order, with those from the image's `/etc/group`.
    pub supplemental_groups: Vec<u32>,
}

impl ContainerUser {
    /// Creates an identity. The groups can be in any order, and can repeat.
    pub fn new(uid: u32, gid: u32, supplemental_groups: impl IntoIterator<Item = u32>) -> Self {
        let groups = BTreeSet::from_iter(supplemental_groups);
        Self {
            uid,
            gid,
            supplemental_groups: groups.into_iter().collect(),
        }
    }
}

/// The lifecycle state of a container. It only advances, in the order of the variants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// The container has not been started.
    #[default]
    Created,
    /// The main process is running.
    Running {
        /// The start time.
        started: WallTime,
    },
    /// The main process has exited or could not be started.
    Exited(Exit),
}

impl State {
    /// Returns whether the container is running.
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }

    /// Returns the exit status, if the container has exited.
    pub fn exit(&self) -> Option<&Exit> {
        match self {
            Self::Exited(exit) => Some(exit),
            _ => None,
        }
    }
}

/// The exit status of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exit {
    /// The exit code: 128 plus the signal number if it was killed, and 128 if it could not be
    /// started.
    pub code: i32,
    /// The signal that killed the main process, if any.
    pub signal: Option<i32>,
    /// Whether any of its processes was OOM-killed.
    pub oom: bool,
    /// The reason: `Completed`, `Error`, `OOMKilled`, `StartError` or `ContainerStatusUnknown`.
    pub reason: String,
    /// A human-readable explanation, which may be empty.
    pub message: String,
    /// The start time, or `None` if the container never ran.
    pub started: Option<WallTime>,
    /// The exit time.
    pub finished: WallTime,
}

impl Exit {
    /// Creates an exit status with the reason `Completed` for code 0, and `Error` otherwise.
    pub fn new(code: i32, started: Option<WallTime>, finished: WallTime) -> Self {
        Self {
            code,
            reason: if code == 0 { "Completed" } else { "Error" }.into(),
            started,
            finished,
            ..Self::default()
        }
    }

    /// Sets the signal that killed it.
    #[must_use]
    pub fn with_signal(mut self, signal: i32) -> Self {
        self.signal = Some(signal);
        self
    }

    /// Marks the exit as an OOM kill.
    #[must_use]
    pub fn with_oom(mut self) -> Self {
        self.oom = true;
        self.reason = "OOMKilled".into();
        self
    }

    /// Sets the reason and the message.
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>, message: impl Into<String>) -> Self {
        (self.reason, self.message) = (reason.into(), message.into());
        self
    }
}

/// A notification that a pod's status should be read again. It carries no state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// The pod with this UID has changed.
    Changed(String),
    /// Any pod may have changed, so all should be read again.
    Resync,
}

/// The resource usage of a pod's containers.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PodStats {
    /// The pod's UID.
    pub pod_uid: String,
    /// The usage of each running container.
    pub containers: Vec<ContainerStats>,
}

impl PodStats {
    /// Creates the stats of a pod.
    pub fn new(pod_uid: impl Into<String>, containers: Vec<ContainerStats>) -> Self {
        Self {
            pod_uid: pod_uid.into(),
            containers,
        }
    }
}

/// The resource usage of a container.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ContainerStats {
    /// The container's ID.
    pub id: ContainerId,
    /// The container's name in the pod.
    pub name: String,
    /// The time of the sample.
    pub at: WallTime,
    /// The cumulative CPU time in nanoseconds.
    pub cpu_usage: u64,
    /// The working set in bytes: memory that the kernel cannot easily reclaim.
    pub memory_working_set: u64,
    /// The number of processes and threads.
    pub pids: u64,
    /// All memory in bytes, with the page cache.
    pub memory_usage: Option<u64>,
    /// The anonymous memory in bytes.
    pub memory_rss: Option<u64>,
    /// The swap in use in bytes.
    pub swap_usage: Option<u64>,
    /// The bytes in the writable layer, from a runtime that reports no
    /// [`writable_layer`](ContainerStatus::writable_layer) for the caller to measure.
    pub writable_layer_bytes: Option<u64>,
    /// The inodes in the writable layer, reported like its bytes.
    pub writable_layer_inodes: Option<u64>,
}

impl ContainerStats {
    /// Creates stats with all counts at zero.
    pub fn new(id: ContainerId, name: impl Into<String>, at: WallTime) -> Self {
        Self {
            id,
            name: name.into(),
            at,
            cpu_usage: 0,
            memory_working_set: 0,
            pids: 0,
            memory_usage: None,
            memory_rss: None,
            swap_usage: None,
            writable_layer_bytes: None,
            writable_layer_inodes: None,
        }
    }
}
