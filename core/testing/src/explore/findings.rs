//! The report of a search.

use super::{runner::Record, step::Step};
use std::fmt;

const LISTED_REPEATS: usize = 5;

/// The result of a search. `Display` and `Debug` both write the whole report.
#[derive(Clone)]
pub struct Exploration {
    pub(super) seed: u64,
    pub(super) runs: usize,
    /// The number of plans that a limit left out.
    pub(super) untried: usize,
    pub(super) findings: Vec<Finding>,
    pub(super) unused_rights: Vec<String>,
}

/// One symptom of a bug, with the fewest disturbances that cause it. `Display` and `Debug` both
/// write its report.
#[derive(Clone)]
pub struct Finding {
    steps: Vec<String>,
    /// The write or object that each step met.
    hits: Vec<Option<String>>,
    message: String,
    failed_requests: Vec<String>,
    log: Vec<String>,
    /// The steps of the other runs with the same symptom.
    repeats: Vec<String>,
    /// The outcome of a second run of the same steps.
    pub(super) second_run: Option<String>,
}

impl Exploration {
    /// Returns the findings, each with another symptom. One bug may have several.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Returns the rights that were granted to a process and that no run used, as lines such as
    /// `ClusterRole op: delete, update on deployments.apps`. They are not findings: another
    /// scenario may need them, and so does an operator that grants them to others.
    pub fn unused_rights(&self) -> &[String] {
        &self.unused_rights
    }

    /// Returns the number of disturbed runs, without those that shrank or confirmed a finding.
    pub fn runs(&self) -> usize {
        self.runs
    }

    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            runs: 0,
            untried: 0,
            findings: vec![],
            unused_rights: vec![],
        }
    }
}

impl Finding {
    /// Returns the disturbances, such as `op: crash after write 8`, for
    /// [`Explorer::replay`](super::Explorer::replay). There is none for a right that even the
    /// undisturbed run lacks.
    pub fn steps(&self) -> &[String] {
        &self.steps
    }

    /// Returns the failure, the missing right or the differences, without the rest of the report.
    pub fn message(&self) -> &str {
        &self.message
    }

    pub(super) fn new(plan: &[Step], record: &Record, message: String) -> Self {
        Self {
            steps: plan.iter().map(ToString::to_string).collect(),
            hits: record.hits.clone(),
            message,
            failed_requests: record.failed_requests.clone(),
            log: record.log.clone(),
            repeats: vec![],
            second_run: None,
        }
    }

    pub(super) fn add_repeat(&mut self, plan: &[Step]) {
        let steps = Vec::from_iter(plan.iter().map(ToString::to_string));
        self.repeats.push(format!("{steps:?}"));
    }
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.findings.len();
        write!(f, "findings: {count}, disturbed runs: {}", self.runs)?;
        if self.untried > 0 {
            write!(f, ", left out by a limit: {}", self.untried)?;
        }
        writeln!(f, ", seed: {}", self.seed)?;
        for (index, finding) in self.findings.iter().enumerate() {
            writeln!(f, "\n{}. {finding}", index + 1)?;
        }
        section(f, "\nrights that no run used", &self.unused_rights)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.message.trim_end())?;
        if !self.steps.is_empty() {
            writeln!(f, "caused by:")?;
        }
        for (index, step) in self.steps.iter().enumerate() {
            match self.hits.get(index) {
                Some(Some(hit)) if !hit.is_empty() => writeln!(f, "  {step} ({hit})")?,
                _ => writeln!(f, "  {step}")?,
            }
        }
        section(f, "last failed requests", &self.failed_requests)?;
        section(f, "last lines of the log", &self.log)?;

        // Two bugs can have one symptom, and the steps then tell them apart.
        if !self.repeats.is_empty() {
            writeln!(f, "other runs that showed the same: {}", self.repeats.len())?;
        }
        for steps in self.repeats.iter().take(LISTED_REPEATS) {
            writeln!(f, "  {steps}")?;
        }
        if let Some(outcome) = &self.second_run {
            writeln!(f, "{outcome}")?;
        }
        if self.steps.is_empty() {
            return write!(f, "Every run shows it, without a disturbance.");
        }
        write!(f, "To replay it, add `.replay({:?})`.", self.steps)
    }
}

/// Writes a title and indented lines, unless there are none.
fn section(f: &mut fmt::Formatter<'_>, title: &str, lines: &[String]) -> fmt::Result {
    if !lines.is_empty() {
        writeln!(f, "{title}:")?;
    }
    lines.iter().try_for_each(|line| writeln!(f, "  {line}"))
}

impl fmt::Debug for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
