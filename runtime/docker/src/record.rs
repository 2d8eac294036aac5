//! The records in the runtime's directory.
//!
//! | path | content |
//! |---|---|
//! | `runtime.json` | [`Installation`] |
//! | `images.json` | the images that this runtime pulled |
//! | `containers/ID/record.json` | [`Record`] |
//! | `containers/ID/progress.json` | [`Progress`] |
//! | `containers/ID/log.json` | the position of the log's copy |
//! | `containers/ID/resolv.conf` | a sandbox's file |
//! | `volumes/IMAGE` | the files of an image volume |
//!
//! Only the first two are synced, because a power cut ends all containers anyway.

use luthier_env::WallTime;
use luthier_runtime::{ContainerUser, Exit, State};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

/// The name and version of the directory's layout.
pub(crate) const FORMAT: &str = "luthier-docker/1";
pub(crate) const KILLED_EXIT_CODE: i32 = 137;

/// The settings that are needed to remove everything the runtime has created.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Installation {
    pub(crate) format: String,
    pub(crate) owner: String,
    pub(crate) endpoint: String,
    pub(crate) cgroup_root: String,
    /// Whether any run since the last purge may have added firewall rules.
    pub(crate) has_firewall_rules: bool,
}

/// The part of a Docker container's record that never changes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) pod_uid: String,
    /// The pod's name for a sandbox, and otherwise the container's.
    pub(crate) name: String,
    pub(crate) attempt: u32,
    /// The creation time in Unix nanoseconds.
    pub(crate) created: u64,
    /// The pod's cgroup, relative to the runtime's root.
    pub(crate) cgroup: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) role: Role,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    Sandbox(SandboxRecord),
    Container(ContainerRecord),
}

/// The settings of a sandbox that its containers need.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SandboxRecord {
    pub(crate) namespace: String,
    pub(crate) host_network: bool,
    pub(crate) host_pid: bool,
    pub(crate) host_ipc: bool,
    pub(crate) share_pids: bool,
    pub(crate) log_directory: PathBuf,
    /// The daemon's OCI runtime, unless it is the default.
    pub(crate) runtime: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) sandbox: String,
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) log: Option<PathBuf>,
    pub(crate) stop_signal: String,
    pub(crate) tty: bool,
    pub(crate) stdin_once: bool,
    pub(crate) oom_group: bool,
    pub(crate) swap_limit: Option<u64>,
    pub(crate) notices: Vec<String>,
    #[serde(default)]
    pub(crate) user: Option<ContainerUser>,
}

/// The progress of a container through its life. Times are in Unix nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Whether a start request may have reached the daemon.
    pub(crate) start_sent: bool,
    pub(crate) started: Option<u64>,
    pub(crate) exit: Option<ExitRecord>,
    pub(crate) network_namespace: PathBuf,
    pub(crate) writable_layer: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) finished: u64,
    pub(crate) cause: Cause,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Cause {
    Exited(i32),
    OomKilled(i32),
    StartError(String),
    Unknown(String),
}

impl Progress {
    pub(crate) fn is_running(&self) -> bool {
        self.started.is_some() && self.exit.is_none()
    }

    /// Records an exit, unless there is one.
    pub(crate) fn end(&mut self, finished: u64, cause: Cause) {
        self.exit.get_or_insert(ExitRecord { finished, cause });
    }

    pub(crate) fn state(&self) -> State {
        let started = self.started.map(WallTime);
        let Some(ExitRecord { finished, cause }) = &self.exit else {
            return started.map_or(State::Created, |started| State::Running { started });
        };
        // Docker takes the start time after the start, when a short program may have ended
        let finished = WallTime((*finished).max(self.started.unwrap_or(0)));
        let exit = |code| match code {
            // Docker reports no signals. Shells pass on the codes of other signals too often
            KILLED_EXIT_CODE => Exit::new(code, started, finished).with_signal(9),
            _ => Exit::new(code, started, finished),
        };
        State::Exited(match cause {
            Cause::Exited(code) => exit(*code),
            Cause::OomKilled(code) => exit(*code).with_oom(),
            Cause::StartError(why) => exit(128).with_reason("StartError", why),
            Cause::Unknown(why) => {
                exit(KILLED_EXIT_CODE).with_reason("ContainerStatusUnknown", why)
            }
        })
    }
}

/// Reads a record, or returns `None` if the file is missing.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let named = |kind, e: &dyn ToString| {
        io::Error::new(kind, format!("{}: {}", path.display(), e.to_string()))
    };
    match fs::read(path) {
        Ok(text) => {
            serde_json::from_slice(&text).map_err(|e| named(io::ErrorKind::InvalidData, &e))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(named(e.kind(), &e)),
    }
}

/// Replaces a record atomically, without syncing it.
pub(crate) fn store(path: &Path, record: &impl Serialize) -> io::Result<()> {
    luthier_env::replace_file_unsynced(path, &serde_json::to_vec(record)?)
}

/// The label with the owner of a container.
pub(crate) const OWNER_LABEL: &str = "luthier.owner";

/// The label with a container's own name. `docker commit` passes labels on to a user's containers,
/// but not the name.
pub(crate) const NAME_LABEL: &str = "luthier.name";
