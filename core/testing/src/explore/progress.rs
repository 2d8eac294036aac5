//! The output of a search while it runs, and the advice in its reports.

use super::Finding;
use std::{fmt, sync::Arc, time::Duration};

pub(super) type Wording = Arc<dyn Fn(Hint<'_>) -> String + Send + Sync>;
type LogCallback = Arc<dyn Fn(&[String]) + Send + Sync>;

/// The state of a search, for [`Explorer::on_progress`](super::Explorer::on_progress).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The number of disturbed runs that have ended.
    pub runs: usize,
    /// The number of runs that are planned so far, including those. Each round adds to it, and
    /// a limit may leave some out.
    pub planned: usize,
    /// The number of findings, without the accepted ones.
    pub findings: usize,
    /// The real time since the search began.
    pub elapsed: Duration,
}

/// A piece of advice in a report. `Display` writes it for a Rust test, and
/// [`Explorer::with_hints`](super::Explorer::with_hints) rewords it for another front end.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Hint<'a> {
    /// The way to replay these steps.
    Replay(&'a [String]),
    /// The way to accept a finding by this entry, which is its name with its triggers.
    Accept(&'a str),
    /// The way to leave a field out of the comparison.
    IgnoreField {
        /// The kind of the object.
        kind: &'a str,
        /// The JSON pointer of the field.
        pointer: &'a str,
    },
    /// The way to mock this `name:port`.
    MockHost(&'a str),
    /// The way to give a search something to disturb.
    StartProcess,
}

/// The callbacks of a search. Without one, it prints to standard error.
#[derive(Clone)]
pub(super) struct Output {
    pub(super) on_progress: Option<Arc<dyn Fn(&Progress) + Send + Sync>>,
    pub(super) on_finding: Arc<dyn Fn(&Finding) + Send + Sync>,
    pub(super) on_log: Option<LogCallback>,
    pub(super) wording: Wording,
}

impl Default for Output {
    fn default() -> Self {
        Self {
            on_progress: None,
            on_log: None,
            on_finding: Arc::new(|finding| {
                if !finding.is_accepted() {
                    eprintln!("explore: found {finding}\n");
                }
            }),
            wording: Arc::new(|hint| hint.to_string()),
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.elapsed.as_secs();
        write!(
            f,
            "findings: {}, disturbed runs: {} of {} planned so far, after {seconds}s",
            self.findings, self.runs, self.planned
        )
    }
}

impl fmt::Display for Hint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replay(steps) => write!(f, "To replay it, add `.replay({steps:?})`."),
            Self::Accept(name) => {
                write!(f, "To accept it, add `.with_accepted_finding({name:?})`.")
            }
            Self::IgnoreField { kind, pointer } => write!(
                f,
                "If it may differ, add `.with_ignored_field({kind:?}, {pointer:?})` to the builder."
            ),
            Self::MockHost(host) => write!(f, "Serve it with `mock_host({host:?}, ..)`."),
            Self::StartProcess => f.write_str(
                "Start the operator with `TestCluster::process`, give it something to do, and \
                 allow disturbances that apply to it.",
            ),
        }
    }
}
