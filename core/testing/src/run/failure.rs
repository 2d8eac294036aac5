//! The report of a failed run.

use crate::CrashPoint;
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// The reason why a run failed. `Display` and `Debug` both write the whole report: the seed, the
/// cause, the last events, the last failed requests and the end of the log. With `{:#}`, the
/// report leaves out how to replay the run in Rust.
#[derive(Clone)]
pub struct Failure(Box<Details>);

#[derive(Clone)]
struct Details {
    seed: u64,
    kind: FailureKind,
    message: String,
    elapsed: Option<Duration>,
    is_real_time: bool,
    crash_point: Option<CrashPoint>,
    sections: Vec<(&'static str, Vec<String>)>,
    /// The outcome of a second run.
    replay: Option<String>,
}

/// The part of a [`Failure`] that a second run must repeat.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ending {
    kind: String,
    elapsed: Option<Duration>,
    pub(super) message: String,
}

/// The category of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// The scenario returned an error, or the cluster did not start.
    Error,
    /// The scenario or any task panicked.
    Panic,
    /// The scenario did not end within the limit of virtual time.
    TimeLimit,
    /// The virtual clock stood still.
    Stall,
    /// A process returned or failed.
    ProcessEnded,
    /// The run tested less than it claims: a fault, crash or partition had no effect, a process
    /// never sent a request, or there was no seed or no write to test.
    Untested,
    /// The state at the end differs from that of a run without a crash.
    EndStateDiffers,
    /// An invariant did not hold.
    InvariantBroken,
}

impl Failure {
    /// Returns the seed that replays the run.
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// Returns the category.
    pub fn kind(&self) -> FailureKind {
        self.0.kind
    }

    /// Returns the cause, without the rest of the report.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns the crash that [`each_crash_point`](crate::Builder::each_crash_point)
    /// planned for this run, or `None` for a run without one.
    pub fn crash_point(&self) -> Option<&CrashPoint> {
        self.0.crash_point.as_ref()
    }

    pub(crate) fn new(seed: u64, kind: FailureKind, message: String) -> Self {
        Self(Box::new(Details {
            seed,
            kind,
            message,
            elapsed: None,
            is_real_time: false,
            crash_point: None,
            sections: vec![],
            replay: None,
        }))
    }

    pub(super) fn from_simulation(failure: &luthier_sim::Failure) -> Self {
        let kind = match failure.kind() {
            luthier_sim::FailureKind::Panic => FailureKind::Panic,
            luthier_sim::FailureKind::TimeLimit => FailureKind::TimeLimit,
            luthier_sim::FailureKind::Stall => FailureKind::Stall,
            _ => FailureKind::Error,
        };
        Self::new(failure.seed(), kind, failure.message().to_owned()).at(failure.elapsed())
    }

    pub(super) fn at(mut self, elapsed: Duration) -> Self {
        self.0.elapsed = Some(elapsed);
        self
    }

    pub(super) fn in_real_time(mut self, is_real_time: bool) -> Self {
        self.0.is_real_time = is_real_time;
        self
    }

    pub(super) fn is_real_time(&self) -> bool {
        self.0.is_real_time
    }

    pub(crate) fn with_replay(mut self, outcome: String) -> Self {
        self.0.replay = Some(outcome);
        self
    }

    /// Adds a line to the cause.
    pub(crate) fn with_note(mut self, note: &str) -> Self {
        self.0.message = format!("{}\n{note}", self.0.message);
        self
    }

    /// Puts a more specific cause before the present one.
    pub(crate) fn with_leading_cause(mut self, cause: &str) -> Self {
        self.0.message = format!("{cause}\nIn that run, {}", self.0.message);
        self
    }

    pub(super) fn ending(&self) -> Ending {
        Ending {
            kind: format!("{:?}", self.0.kind),
            elapsed: self.0.elapsed,
            message: self.0.message.clone(),
        }
    }

    pub(crate) fn with_crash_point(mut self, point: Option<CrashPoint>) -> Self {
        self.0.crash_point = point;
        self
    }

    pub(super) fn add_section(&mut self, title: &'static str, lines: &[String]) {
        if !lines.is_empty() {
            self.0.sections.push((title, lines.to_vec()));
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.0.seed;
        write!(f, "the run with seed {seed} failed")?;
        if let Some(elapsed) = self.0.elapsed {
            let time = if self.0.is_real_time {
                "real"
            } else {
                "virtual"
            };
            write!(f, " after {elapsed:?} of {time} time")?;
        }
        if let Some(point) = &self.0.crash_point {
            write!(f, ", with a crash {point}")?;
        }
        writeln!(f, ":\n{}", self.0.message)?;
        for (title, lines) in &self.0.sections {
            writeln!(f, "\n{title}:")?;
            lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        if f.alternate() {
            return Ok(());
        }
        write!(f, "\nTo replay it, use `run({seed}, ..)`")?;
        match &self.0.crash_point {
            Some(point) => write!(
                f,
                " and call `{}({})` on {:?} as soon as it is created. A write after the scenario's \
                 end, or a difference of end states, needs `explore(..).replay([{:?}])`.",
                point.moment,
                point.number(),
                point.process(),
                point.step()
            ),
            None => write!(f, "."),
        }?;
        (self.0.replay.iter()).try_for_each(|outcome| write!(f, "\n{outcome}"))
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl std::error::Error for Failure {}
