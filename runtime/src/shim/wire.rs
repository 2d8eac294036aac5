//! The protocol between agent and shim, and the formats of the shim's files.
//!
//! A frame on the stream socket is a kind byte, a 4-byte little-endian payload length and the
//! payload. Each connection starts with one [`Request`] and its [`Reply`]. Shims outlive an upgrade
//! of the agent, so fields may be added but never removed, and every message of [`VERSION`] must
//! stay valid.

use crate::{Exit, State};
use luthier_env::WallTime;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, path::PathBuf};

/// The protocol version, incremented when an older shim could misinterpret a message. Version 2
/// added [`Request::Isolate`], [`Request::NetworkNamespace`] and [`Launch::pid_target`]. Version 3
/// added seccomp filters, device filters and other restrictions to the launchers' specs. Version 4
/// added swap, huge pages and group OOM kills to [`Limits`]. Version 5 added a volume at `/dev` to
/// the OCI launcher's spec, and version 6 hooks and staged devices.
pub(crate) const VERSION: u32 = 6;
/// The maximum size of a frame's payload.
const MAX_PAYLOAD_BYTES: usize = 16 << 20;

/// The type of a frame's payload.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// A [`Request`] or [`Reply`] as JSON.
    Message = 0,
    /// Data for stdin.
    Input = 1,
    /// EOF on stdin.
    Close = 2,
    /// A terminal size: columns and rows, 2 bytes each.
    Resize = 3,
    /// Data from stdout.
    Stdout = 4,
    /// Data from stderr.
    Stderr = 5,
}

impl FrameKind {
    fn from(byte: u8) -> Option<Self> {
        use FrameKind::*;
        [Message, Input, Close, Resize, Stdout, Stderr]
            .into_iter()
            .find(|k| *k as u8 == byte)
    }
}

/// Appends a frame to `to`.
pub(crate) fn encode(kind: FrameKind, payload: &[u8], to: &mut Vec<u8>) {
    to.push(kind as u8);
    to.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    to.extend_from_slice(payload);
}

/// Appends a message to `to`.
pub(crate) fn encode_message(message: &impl Serialize, to: &mut Vec<u8>) {
    let json = serde_json::to_vec(message).expect("a protocol message serializes to JSON");
    encode(FrameKind::Message, &json, to);
}

/// Removes and returns the first frame of `from`, if it is complete.
pub(crate) fn decode(from: &mut Vec<u8>) -> io::Result<Option<(FrameKind, Vec<u8>)>> {
    let Some(head) = from.first_chunk::<5>() else {
        return Ok(None);
    };
    let len = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let kind = FrameKind::from(head[0]).filter(|_| len <= MAX_PAYLOAD_BYTES);
    let kind = kind.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "invalid frame kind or length")
    })?;
    if from.len() < 5 + len {
        return Ok(None);
    }
    let payload = from[5..5 + len].to_vec();
    from.drain(..5 + len);
    Ok(Some((kind, payload)))
}

/// A request from the agent to a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Send the pod's [`Statuses`] now and after each change.
    Watch,
    /// Start the container from the [`Launch`] in its directory. Idempotent.
    Start { id: String },
    /// Send `signal` to a container, and kill it after the grace period.
    Stop {
        id: String,
        signal: i32,
        grace_ms: u64,
    },
    /// Remove the status of an exited container.
    Forget { id: String },
    /// Run a command in a container. The reply carries its pipes or terminal, and a second reply
    /// reports its exit. The process is killed when the connection closes.
    Exec {
        id: String,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    },
    /// Attach to a container's input and output. Data frames follow the reply.
    Attach { id: String, stdin: bool },
    /// Reopen a container's log file.
    ReopenLog { id: String },
    /// Kill all containers, then exit.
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
    /// The node's network namespace, if the pod shares it and the shim is not in it.
    pub(crate) node_network: Option<PathBuf>,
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

/// A shim's reply to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The request succeeded. Carries the current statuses.
    Done(Statuses),
    /// The process of an exec or attach session has exited.
    Exited { code: i32 },
    /// The container does not exist.
    NotFound,
    /// The request is invalid in the current state.
    WrongState(String),
    /// The process could not be started.
    CannotRun(String),
    /// Any other failure.
    Failed(String),
}

/// The statuses of all started containers. This is also the format of `statuses.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Statuses {
    pub(crate) version: u32,
    /// A counter that increases with each change.
    pub(crate) generation: u64,
    pub(crate) containers: BTreeMap<String, Status>,
    /// Whether the shim shut down cleanly and left no process behind.
    #[serde(default)]
    pub(crate) finished: bool,
}

/// The status of one container.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
pub(crate) struct Status {
    /// The PID of the main process, or 0 if it never ran.
    pub(crate) pid: i32,
    /// The start time in Unix nanoseconds.
    pub(crate) started: Option<u64>,
    pub(crate) ended: Option<ExitRecord>,
    /// Notes on settings that could not be applied.
    #[serde(default)]
    pub(crate) notices: Vec<String>,
}

/// The exit status of a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
pub(crate) struct ExitRecord {
    pub(crate) at: u64,
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    #[serde(default)]
    pub(crate) oom: bool,
    /// The reason for an abnormal exit, such as `StartError`. Otherwise empty.
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    pub(crate) message: String,
}

impl Status {
    /// Returns the status of a container that was stopped before its start.
    pub(crate) fn never_started(at: u64) -> Self {
        let killed = ExitRecord {
            at,
            code: 137,
            signal: Some(9),
            ..ExitRecord::default()
        };
        Self {
            ended: Some(killed),
            ..Self::default()
        }
    }

    /// Converts the status to the public [`State`].
    pub(crate) fn state(&self) -> State {
        let started = self.started.map(WallTime);
        match (&self.ended, started) {
            (Some(end), _) => {
                let mut exit = Exit::new(end.code, started, WallTime(end.at));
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

/// The parameters for starting a container, stored as `launch.json` in its directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) version: u32,
    /// The [`Launcher`](crate::shim::Launcher) that starts it.
    pub(crate) kind: String,
    /// The launcher's input.
    pub(crate) spec: String,
    pub(crate) stdin: bool,
    pub(crate) stdin_once: bool,
    pub(crate) tty: bool,
    /// The log file, or empty for none.
    pub(crate) log: PathBuf,
    /// The cgroup to create for the container, or empty for none.
    pub(crate) group: PathBuf,
    pub(crate) limits: Limits,
    /// The container whose PID namespace it joins.
    #[serde(default)]
    pub(crate) pid_target: Option<String>,
}

/// The serialized form of [`Resources`](crate::Resources).
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(default)]
pub(crate) struct Limits {
    pub(crate) cpu_shares: Option<u64>,
    pub(crate) cpu_quota: Option<i64>,
    pub(crate) cpu_period: Option<u64>,
    pub(crate) memory: Option<u64>,
    pub(crate) pids: Option<i64>,
    pub(crate) oom_score_adj: Option<i32>,
    swap: Option<u64>,
    hugepages: BTreeMap<u64, u64>,
    oom_group: bool,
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
            swap: r.swap_limit,
            hugepages: r.hugepage_limits.clone(),
            oom_group: r.oom_group,
        }
    }
}

impl From<&Limits> for crate::Resources {
    fn from(l: &Limits) -> Self {
        Self {
            cpu_shares: l.cpu_shares,
            cpu_quota: l.cpu_quota,
            cpu_period: l.cpu_period,
            memory_limit: l.memory,
            pids_limit: l.pids,
            oom_score_adj: l.oom_score_adj,
            swap_limit: l.swap,
            hugepage_limits: l.hugepages.clone(),
            oom_group: l.oom_group,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn frames_decode_from_chunks_of_any_size(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..8), cut in 1usize..20) {
            let mut bytes = Vec::new();
            for p in &payloads {
                encode(FrameKind::Stdout, p, &mut bytes);
            }
            let (mut buffer, mut got) = (Vec::new(), Vec::new());
            for piece in bytes.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some((kind, payload)) = decode(&mut buffer).unwrap() {
                    prop_assert_eq!(kind, FrameKind::Stdout);
                    got.push(payload);
                }
            }
            prop_assert_eq!(got, payloads);
        }

        #[test]
        fn decode_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            while let Ok(Some(_)) = decode(&mut bytes) {}
        }
    }
}
