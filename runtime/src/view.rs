use crate::{ContainerId, SandboxId, SandboxNetwork};
use luthier_env::Wall;
use std::{collections::BTreeMap, path::PathBuf};

/// All that a runtime knows of one pod, at one moment. Empty for a pod it does not know.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PodStatus {
    /// The pod's UID.
    pub pod_uid: String,
    /// Grows with every change of this pod's view, as long as the runtime value lives. Not comparable between pods.
    pub generation: u64,
    /// Oldest attempt first.
    pub sandboxes: Vec<SandboxStatus>,
    /// In the order in which they were created.
    pub containers: Vec<ContainerStatus>,
}

impl PodStatus {
    /// An empty one.
    pub fn new(pod_uid: impl Into<String>) -> Self {
        Self {
            pod_uid: pod_uid.into(),
            ..Self::default()
        }
    }

    /// The newest sandbox.
    pub fn sandbox(&self) -> Option<&SandboxStatus> {
        self.sandboxes.iter().max_by_key(|s| s.attempt)
    }

    /// The newest container of that name.
    pub fn container(&self, name: &str) -> Option<&ContainerStatus> {
        self.containers
            .iter()
            .filter(|c| c.name == name)
            .max_by_key(|c| c.attempt)
    }

    /// The container with that id.
    pub fn by_id(&self, id: &ContainerId) -> Option<&ContainerStatus> {
        self.containers.iter().find(|c| c.id == *id)
    }
}

/// A sandbox as it is.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SandboxStatus {
    /// Its id.
    pub id: SandboxId,
    /// Of its config.
    pub attempt: u32,
    /// Of its config.
    pub namespace: String,
    /// Of its config: the pod's name.
    pub name: String,
    /// Whether containers can run in it. Never becomes true again.
    pub ready: bool,
    /// As [`create_sandbox`](crate::ContainerRuntime::create_sandbox) answered.
    pub network: SandboxNetwork,
    /// When it was created.
    pub created: Wall,
    /// Of its config.
    pub labels: BTreeMap<String, String>,
    /// Of its config.
    pub annotations: BTreeMap<String, String>,
}

impl SandboxStatus {
    /// A ready one without labels.
    pub fn new(id: SandboxId, attempt: u32, network: SandboxNetwork, created: Wall) -> Self {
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

/// A container as it is.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ContainerStatus {
    /// Its id.
    pub id: ContainerId,
    /// Where it runs.
    pub sandbox: SandboxId,
    /// Of its config.
    pub name: String,
    /// Of its config.
    pub attempt: u32,
    /// Of its config.
    pub image: String,
    /// What the image turned out to be: a digest, or what the runtime has instead.
    pub image_id: String,
    /// When it was created.
    pub created: Wall,
    /// What it does.
    pub state: State,
    /// What the machine refused and was clamped or left out, in words for people.
    pub notices: Vec<String>,
    /// The directory of the host that has only what it wrote to its root file system, if there is
    /// one. The container controls all that is in it.
    pub writable_layer: Option<PathBuf>,
    /// Of its config.
    pub labels: BTreeMap<String, String>,
    /// Of its config.
    pub annotations: BTreeMap<String, String>,
}

impl ContainerStatus {
    /// One that was just created.
    pub fn new(
        id: ContainerId,
        sandbox: SandboxId,
        name: impl Into<String>,
        attempt: u32,
        created: Wall,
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
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        }
    }
}

/// What a container does. It only ever goes on in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// Not started yet.
    #[default]
    Created,
    /// Its program runs.
    Running {
        /// Since when.
        started: Wall,
    },
    /// Its program ended, or could not be started.
    Exited(Exit),
}

impl State {
    /// Whether its program runs.
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }

    /// How it ended, if it did.
    pub fn exit(&self) -> Option<&Exit> {
        match self {
            Self::Exited(exit) => Some(exit),
            _ => None,
        }
    }
}

/// How a container ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exit {
    /// Its exit code; 128 and the signal's number when it was killed; 128 when it could not be started.
    pub code: i32,
    /// The signal that killed it.
    pub signal: Option<i32>,
    /// Whether the kernel killed it, or a process in it, for want of memory.
    pub oom: bool,
    /// One word in camel case: `Completed`, `Error`, `OOMKilled`, `StartError`, `ContainerStatusUnknown`.
    pub reason: String,
    /// More, for people; may be empty.
    pub message: String,
    /// `None` if it never ran.
    pub started: Option<Wall>,
    /// When it ended.
    pub finished: Wall,
}

impl Exit {
    /// An end with this code; the reason follows from it.
    pub fn new(code: i32, started: Option<Wall>, finished: Wall) -> Self {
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

    /// Says that memory ran out.
    #[must_use]
    pub fn with_oom(mut self) -> Self {
        self.oom = true;
        self.reason = "OOMKilled".into();
        self
    }

    /// Sets reason and message.
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>, message: impl Into<String>) -> Self {
        (self.reason, self.message) = (reason.into(), message.into());
        self
    }
}

/// Says that a look is worth while, never what is to be seen.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// The pod of this UID changed.
    Changed(String),
    /// Anything may have changed: look at all.
    Resync,
}

/// What a pod's containers use.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PodStats {
    /// The pod's UID.
    pub pod_uid: String,
    /// Running ones only.
    pub containers: Vec<ContainerStats>,
}

impl PodStats {
    /// For a pod.
    pub fn new(pod_uid: impl Into<String>, containers: Vec<ContainerStats>) -> Self {
        Self {
            pod_uid: pod_uid.into(),
            containers,
        }
    }
}

/// What a container uses.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ContainerStats {
    /// Which.
    pub id: ContainerId,
    /// Of its config.
    pub name: String,
    /// When this was read.
    pub at: Wall,
    /// Processor time used since its start, in nanoseconds.
    pub cpu_usage: u64,
    /// Bytes of memory that cannot be taken back easily.
    pub memory_working_set: u64,
    /// Processes and threads.
    pub pids: u64,
}

impl ContainerStats {
    /// All zero.
    pub fn new(id: ContainerId, name: impl Into<String>, at: Wall) -> Self {
        Self {
            id,
            name: name.into(),
            at,
            cpu_usage: 0,
            memory_working_set: 0,
            pids: 0,
        }
    }
}
