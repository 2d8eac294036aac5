//! What agent and shim say to each other, and what the shim leaves on disk.
//!
//! Frames on a stream socket: a kind, the length of the payload in 4 bytes (little endian), the payload. Each connection
//! begins with one [`Request`] and its [`Reply`]. A shim outlives the agent that started it, so a field may be added,
//! never taken away, and what a shim of [`VERSION`] understands stays understood.

use crate::{Exit, State};
use luthier_env::Wall;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, path::PathBuf};

/// Raised when an older shim could misunderstand. Version 2 added [`Request::Isolate`],
/// [`Request::NetworkNamespace`] and [`Launch::pid_target`]. Version 3 added seccomp filters,
/// device filters and other restrictions to the launchers' specs.
pub(crate) const VERSION: u32 = 3;
/// No payload is longer.
const LONGEST: usize = 16 << 20;

/// What a frame carries.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A [`Request`] or [`Reply`] as JSON.
    Message = 0,
    /// For standard input.
    Input = 1,
    /// The end of standard input.
    Close = 2,
    /// Columns and rows, 2 bytes each.
    Resize = 3,
    /// From standard output.
    Stdout = 4,
    /// From standard error.
    Stderr = 5,
}

impl Kind {
    fn from(byte: u8) -> Option<Self> {
        use Kind::*;
        [Message, Input, Close, Resize, Stdout, Stderr]
            .into_iter()
            .find(|k| *k as u8 == byte)
    }
}

/// Appends a frame to `to`.
pub(crate) fn encode(kind: Kind, payload: &[u8], to: &mut Vec<u8>) {
    to.push(kind as u8);
    to.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    to.extend_from_slice(payload);
}

/// Appends a message to `to`.
pub(crate) fn encode_message(message: &impl Serialize, to: &mut Vec<u8>) {
    let json = serde_json::to_vec(message).expect("messages are plain data");
    encode(Kind::Message, &json, to);
}

/// Takes the first frame off `from`, if it is whole.
pub(crate) fn decode(from: &mut Vec<u8>) -> io::Result<Option<(Kind, Vec<u8>)>> {
    let Some(head) = from.first_chunk::<5>() else {
        return Ok(None);
    };
    let len = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let kind = Kind::from(head[0]).filter(|_| len <= LONGEST);
    let kind = kind.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "bad frame"))?;
    if from.len() < 5 + len {
        return Ok(None);
    }
    let payload = from[5..5 + len].to_vec();
    from.drain(..5 + len);
    Ok(Some((kind, payload)))
}

/// What an agent asks of a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The pod's [`Statuses`], now and after each change.
    Watch,
    /// Start the container whose [`Launch`] lies in its folder. Does nothing for one that was started.
    Start { id: String },
    /// Ask it to end with this signal; kill it after the time.
    Stop {
        id: String,
        signal: i32,
        grace_ms: u64,
    },
    /// Forget one that ended.
    Forget { id: String },
    /// Run another program in it. The reply carries its pipes or terminal; a second one follows when it ends. It is
    /// killed when the connection closes.
    Exec {
        id: String,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    },
    /// Join its input and output; data frames follow.
    Attach { id: String, stdin: bool },
    /// Open the log file anew.
    ReopenLog { id: String },
    /// Kill all, then end.
    Shutdown,
    /// Create the pod's namespaces. Sent once, before the first container starts.
    Isolate(Isolation),
    /// Return the descriptor of the pod's network namespace with the reply.
    NetworkNamespace,
}

/// The namespaces that a pod has of its own, and their settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Isolation {
    /// The first host ID and the size of the user namespace.
    pub(crate) ids: Option<(u32, u32)>,
    pub(crate) network: bool,
    pub(crate) ipc: bool,
    pub(crate) uts: bool,
    pub(crate) hostname: String,
    pub(crate) pids: bool,
    /// The pod's cgroup, for process 1 of the PID namespace; none when empty.
    pub(crate) group: PathBuf,
    /// Paths below `/proc/sys`, and values.
    pub(crate) sysctls: Vec<(String, String)>,
    /// Sysctls of interfaces that the network plugin adds. Set before the first container starts.
    pub(crate) interface_sysctls: Vec<(String, String)>,
}

/// What a shim answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Done; this is how things are now.
    Done(Statuses),
    /// A program that ran beside the container's own ended.
    Exited { code: i32 },
    /// No such container.
    NotFound,
    /// Not in its state.
    WrongState(String),
    /// Its program could not be started.
    CannotRun(String),
    /// Anything else.
    Failed(String),
}

/// All containers that were started, and how they are. Also the shim's `statuses.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Statuses {
    pub(crate) version: u32,
    /// Grows with each change.
    pub(crate) generation: u64,
    pub(crate) containers: BTreeMap<String, Status>,
    /// The shim ended by itself, and left no process.
    #[serde(default)]
    pub(crate) finished: bool,
}

/// How a container is.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
pub(crate) struct Status {
    /// Of its first process; 0 if it never ran.
    pub(crate) pid: i32,
    /// Nanoseconds since 1970.
    pub(crate) started: Option<u64>,
    pub(crate) ended: Option<Ended>,
    /// What the machine refused.
    #[serde(default)]
    pub(crate) notices: Vec<String>,
}

/// How a container ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
pub(crate) struct Ended {
    pub(crate) at: u64,
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    #[serde(default)]
    pub(crate) oom: bool,
    /// Empty unless it is not an ordinary end.
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    pub(crate) message: String,
}

impl Status {
    /// As views say it.
    pub(crate) fn state(&self) -> State {
        let started = self.started.map(Wall);
        match (&self.ended, started) {
            (Some(end), _) => {
                let mut exit = Exit::new(end.code, started, Wall(end.at));
                if end.oom {
                    exit = exit.with_oom();
                }
                if !end.reason.is_empty() {
                    exit = exit.with_reason(&end.reason, &end.message);
                }
                exit.signal = end.signal;
                State::Exited(exit)
            }
            (None, Some(started)) => State::Running { started },
            (None, None) => State::Created,
        }
    }
}

/// All that a shim needs to start a container; `launch.json` in the container's folder.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) version: u32,
    /// The [`Launcher`](crate::shim::Launcher) that starts it.
    pub(crate) kind: String,
    /// What that launcher needs.
    pub(crate) spec: String,
    pub(crate) stdin: bool,
    pub(crate) stdin_once: bool,
    pub(crate) tty: bool,
    /// The log file; none when empty.
    pub(crate) log: PathBuf,
    /// The control group that is made for it; none when empty.
    pub(crate) group: PathBuf,
    pub(crate) limits: Limits,
    /// The container whose PID namespace it joins.
    #[serde(default)]
    pub(crate) pid_target: Option<String>,
}

/// [`Resources`](crate::Resources) on the wire.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
pub(crate) struct Limits {
    pub(crate) cpu_shares: Option<u64>,
    pub(crate) cpu_quota: Option<i64>,
    pub(crate) cpu_period: Option<u64>,
    pub(crate) memory: Option<u64>,
    pub(crate) pids: Option<i64>,
    pub(crate) oom_score_adj: Option<i32>,
}

impl From<&crate::Resources> for Limits {
    fn from(r: &crate::Resources) -> Self {
        Self {
            cpu_shares: r.cpu_shares,
            cpu_quota: r.cpu_quota,
            cpu_period: r.cpu_period,
            memory: r.memory_limit,
            pids: r.pids_limit,
            oom_score_adj: r.oom_score_adj,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frames_survive_any_cut(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..8), cut in 1usize..20) {
            let mut bytes = Vec::new();
            for p in &payloads {
                encode(Kind::Stdout, p, &mut bytes);
            }
            let (mut buffer, mut got) = (Vec::new(), Vec::new());
            for piece in bytes.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some((kind, payload)) = decode(&mut buffer).unwrap() {
                    prop_assert_eq!(kind, Kind::Stdout);
                    got.push(payload);
                }
            }
            prop_assert_eq!(got, payloads);
        }

        #[test]
        fn no_bytes_make_it_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            while let Ok(Some(_)) = decode(&mut bytes) {}
        }
    }
}
