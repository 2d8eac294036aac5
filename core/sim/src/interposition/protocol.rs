//! The messages between a simulation and a guest, one in each line.
//!
//! The two take turns. The guest runs from a [`Resume`] until it reports [`Report::Idle`], and the
//! simulation waits meanwhile, so each finds the other's sockets in a state that the seed determines.

use std::{fmt, time::Duration};

/// The variable that makes a test binary a guest. It holds a [`Start`].
pub(super) const START_VARIABLE: &str = "LUTHIER_GUEST";
/// The prefix of a variable whose value the guest moves into a file.
pub(super) const FILE_PREFIX: &str = "LUTHIER_GUEST_FILE_";
/// The answers to [`Report::Connect`].
pub(super) const ACCEPTED: &str = "accepted";
pub(super) const REFUSED: &str = "refused";

/// The parameters of a guest.
#[derive(Debug)]
pub(super) struct Start {
    /// The addresses of the program's function and of its caller, less [`anchor`].
    pub(super) main: usize,
    pub(super) caller: usize,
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

/// A message of the guest.
#[derive(Debug)]
pub(super) enum Report {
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

impl Start {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            main: words.next()?.parse().ok()?,
            caller: words.next()?.parse().ok()?,
            seed: words.next()?.parse().ok()?,
            wall_start: parse_time(words.next()?)?,
            elapsed: parse_time(words.next()?)?,
            listener: words.next()?.to_owned(),
        })
    }
}

impl fmt::Display for Start {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} ", self.main, self.caller, self.seed)?;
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
        match line.split_once(' ')? {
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
