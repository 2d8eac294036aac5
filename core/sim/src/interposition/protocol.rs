//! The messages between a simulation and a guest, one in each line.
//!
//! The two take turns. The guest runs from a [`Resume`] until it reports [`Report::Idle`], and the
//! simulation waits meanwhile, so each finds the other's sockets in a state that the seed determines.

use std::{fmt, time::Duration};

/// The variable that makes a process a guest. It holds a [`Start`]. The guest hides all variables
/// whose names begin with it.
pub(super) const START_VARIABLE: &str = "LUTHIER_GUEST";
/// The prefix of a variable whose value a guest moves to a file in memory.
pub(super) const FILE_PREFIX: &str = "LUTHIER_GUEST_FILE_";
/// The mounts that the hooks imitate, the longest first: for each the path seen, the real one, and
/// [`READ_ONLY`] or nothing.
pub(super) const MOUNTS_VARIABLE: &str = "LUTHIER_GUEST_MOUNTS";
pub(super) const MOUNT_SEPARATOR: u8 = 0x1f;
pub(super) const READ_ONLY: &[u8] = b"ro";
pub(super) const PRELOAD_VARIABLE: &str = "LD_PRELOAD";
/// The answers to [`Report::Connect`].
pub(super) const ACCEPTED: &str = "accepted";
pub(super) const REFUSED: &str = "refused";

/// The parameters of a guest.
#[derive(Clone, Debug)]
pub(super) struct Start {
    /// The addresses of the program's function and of its caller, less [`anchor`], or zeros.
    pub(super) main: usize,
    pub(super) caller: usize,
    /// The descriptors of the connection to the simulation, and of the preloaded library.
    pub(super) control: i32,
    pub(super) library: Option<i32>,
    pub(super) seed: u64,
    pub(super) wall_start: Duration,
    pub(super) elapsed: Duration,
    /// The abstract Unix socket at which all connections arrive.
    pub(super) listener: String,
}

/// The simulation's message that gives the turn to the guest.
#[derive(Debug)]
pub(super) struct Resume {
    pub(super) elapsed: Duration,
    /// A signal to raise, or 0.
    pub(super) signal: i32,
}

/// A message of the guest. It waits for an answer to all but `Bound` and `Panic`.
#[derive(Debug)]
pub(super) enum Report {
    /// The connection that has just arrived is from the guest, whose hooks are in place.
    Started,
    /// The guest is about to replace its program with this file.
    Exec(String),
    /// The guest waits until its subprocesses and its unscheduled threads sleep or have ended.
    Settle,
    /// The abstract Unix socket with this name stands for this port.
    Bound(u16, String),
    /// All threads wait, and the first timeout expires at this time.
    Idle(Option<Duration>),
    /// The connection that has just arrived is for this `host:port`.
    Connect(String),
    /// A task, or a thread other than the main one, has panicked.
    Panic(String),
}

/// Returns an address that has the same distance from each function in every copy of the binary.
pub(super) fn anchor() -> usize {
    static ANCHOR: u8 = 0;
    &raw const ANCHOR as usize
}

/// Returns a value of [`PRELOAD_VARIABLE`] with the descriptor `library` before the program's own.
pub(super) fn preload_value(library: i32, others: Option<&[u8]>) -> Vec<u8> {
    let mut value = format!("/proc/self/fd/{library}").into_bytes();
    if let Some(others) = others {
        value.push(b':');
        value.extend_from_slice(others);
    }
    value
}

impl Start {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            main: words.next()?.parse().ok()?,
            caller: words.next()?.parse().ok()?,
            control: words.next()?.parse().ok()?,
            library: words.next()?.parse().ok(),
            seed: words.next()?.parse().ok()?,
            wall_start: parse_time(words.next()?)?,
            elapsed: parse_time(words.next()?)?,
            listener: words.next()?.to_owned(),
        })
    }
}

impl fmt::Display for Start {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} ", self.main, self.caller, self.control)?;
        match self.library {
            Some(library) => write!(f, "{library} ")?,
            None => write!(f, "none ")?,
        }
        write!(f, "{} ", self.seed)?;
        write!(f, "{} ", self.wall_start.as_nanos())?;
        write!(f, "{} {}", self.elapsed.as_nanos(), self.listener)
    }
}

impl Resume {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (elapsed, signal) = line.split_once(' ')?;
        Some(Self {
            elapsed: parse_time(elapsed)?,
            signal: signal.parse().ok()?,
        })
    }
}

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.elapsed.as_nanos(), self.signal)
    }
}

impl Report {
    pub(super) fn parse(line: &str) -> Option<Self> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("started", "") => Some(Self::Started),
            ("exec", path) => Some(Self::Exec(path.replace('\0', "\n"))),
            ("settle", "") => Some(Self::Settle),
            ("bound", rest) => {
                let (port, name) = rest.split_once(' ')?;
                Some(Self::Bound(port.parse().ok()?, name.to_owned()))
            }
            // A time beyond 584 years is as good as none.
            ("idle", time) => Some(Self::Idle(parse_time(time))),
            ("connect", host) => Some(Self::Connect(host.to_owned())),
            ("panic", message) => Some(Self::Panic(message.replace('\0', "\n"))),
            _ => None,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => write!(f, "started"),
            Self::Exec(path) => write!(f, "exec {}", path.replace('\n', "\0")),
            Self::Settle => write!(f, "settle"),
            Self::Bound(port, name) => write!(f, "bound {port} {name}"),
            Self::Idle(Some(time)) => write!(f, "idle {}", time.as_nanos()),
            Self::Idle(None) => write!(f, "idle forever"),
            Self::Connect(host) => write!(f, "connect {host}"),
            Self::Panic(message) => write!(f, "panic {}", message.replace('\n', "\0")),
        }
    }
}

fn parse_time(nanos: &str) -> Option<Duration> {
    nanos.parse().ok().map(Duration::from_nanos)
}
