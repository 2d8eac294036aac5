//! The life cycle of a machine: its state follows from evidence alone, so it recovers with that.
//!
//! The caller gathers the evidence and acts on the state. Counting different works, and an exclusion
//! that ends by itself, follow Spark's `HealthTracker`.

use luthier_store_raft::Sickness;
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// The state of a server or an agent, from the best to the worst.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineState {
    /// An agent gets work, and a server may lead.
    #[default]
    Healthy,
    /// It may be sick. An agent gets one trial at a time, and a server should not lead.
    Suspect,
    /// It answers, but cannot do its job. An agent keeps its runs, and its trials become rare.
    Quarantined,
    /// It does not answer. Its work is not ready.
    Lost,
    /// It no longer belongs to the cluster.
    Removed,
}

/// The reason why a machine is not healthy.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineReason {
    /// Several different works in a row have failed early on it, or one for which its driver blames it.
    RunsFail,
    /// Its disk is slow.
    DiskSlow,
    /// A trial has failed on it too, while other agents were sound.
    TrialsFail,
    /// It reports that it can start no work.
    CannotStart,
    /// Its disk is full.
    DiskFull,
    /// Its disk does not complete writes.
    DiskHangs,
    /// Its clock is far from the median of the servers' clocks.
    ClockWrong,
    /// It sends no heartbeats.
    Silent,
    /// It was removed.
    Removed,
    /// A later release has given a reason that this one does not know.
    #[serde(other)]
    Unknown,
}

/// The facts that are known about a machine. The default has nothing against it.
///
/// ```
/// use luthier_membership::{MachineEvidence, MachineReason, MachineState};
/// use luthier_store_raft::Sickness;
///
/// let mut evidence = MachineEvidence::default();
/// evidence.disk = Some(Sickness::FullDisk);
/// assert_eq!(evidence.health().state, MachineState::Quarantined);
/// assert_eq!(evidence.health().reason, Some(MachineReason::DiskFull));
/// ```
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MachineEvidence {
    /// Whether it was removed.
    pub is_removed: bool,
    /// Whether it has not been heard within its timeout.
    pub is_silent: bool,
    /// The fault of a server's disk.
    pub disk: Option<Sickness>,
    /// The distance of a server's clock from the median of the servers' clocks.
    pub clock_offset: Duration,
    /// Whether a steadier clock is that far from a server's, while no time has a majority.
    pub is_clock_disputed: bool,
    /// Whether an agent reports that it can start no work.
    pub cannot_start: bool,
    /// The number of different works that have failed early on an agent since its last success.
    pub failed_works: u32,
    /// The number of trials that it has failed since then, while other agents were sound.
    pub failed_trials: u32,
}

/// The state of a machine with its reason.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineHealth {
    /// The state.
    pub state: MachineState,
    /// The gravest reason, unless the machine is healthy.
    pub reason: Option<MachineReason>,
}

impl MachineEvidence {
    /// The [`clock_offset`](Self::clock_offset) from which a clock is wrong.
    pub const WRONG_CLOCK_OFFSET: Duration = Duration::from_secs(60);
    /// The number of [`failed_works`](Self::failed_works) from which an agent is suspect.
    pub const SUSPECT_FAILED_WORKS: u32 = 3;

    /// Derives the machine's state. The gravest fact decides.
    pub fn health(&self) -> MachineHealth {
        use MachineReason as Reason;
        use MachineState::{Lost, Quarantined, Removed, Suspect};

        let has_disk = |fault| self.disk == Some(fault);
        let is_clock_wrong = self.clock_offset >= Self::WRONG_CLOCK_OFFSET;
        let do_runs_fail = self.failed_works >= Self::SUSPECT_FAILED_WORKS;
        let rules = [
            (self.is_removed, Removed, Reason::Removed),
            (self.is_silent, Lost, Reason::Silent),
            (
                has_disk(Sickness::HangingDisk),
                Quarantined,
                Reason::DiskHangs,
            ),
            (has_disk(Sickness::FullDisk), Quarantined, Reason::DiskFull),
            (is_clock_wrong, Quarantined, Reason::ClockWrong),
            (self.cannot_start, Quarantined, Reason::CannotStart),
            (self.failed_trials > 0, Quarantined, Reason::TrialsFail),
            (self.is_clock_disputed, Suspect, Reason::ClockWrong),
            (has_disk(Sickness::SlowDisk), Suspect, Reason::DiskSlow),
            (do_runs_fail, Suspect, Reason::RunsFail),
        ];
        let gravest = rules.into_iter().find(|(applies, ..)| *applies);
        gravest.map_or_else(MachineHealth::default, |(_, state, reason)| MachineHealth {
            state,
            reason: Some(reason),
        })
    }
}

impl fmt::Display for MachineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Healthy => "healthy",
            Self::Suspect => "suspect",
            Self::Quarantined => "quarantined",
            Self::Lost => "lost",
            Self::Removed => "removed",
        })
    }
}

impl fmt::Display for MachineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::RunsFail => "runs have failed early on it",
            Self::DiskSlow => "its disk is slow",
            Self::TrialsFail => "its trials fail while other agents are sound",
            Self::CannotStart => "it reports that it can start no work",
            Self::DiskFull => "its disk is full",
            Self::DiskHangs => "its disk does not complete writes",
            Self::ClockWrong => "its clock is far from those of the other servers",
            Self::Silent => "it sends no heartbeats",
            Self::Removed => "it was removed",
            Self::Unknown => "this release does not know the reason",
        })
    }
}

impl fmt::Display for MachineHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason {
            Some(reason) => write!(f, "{}: {reason}", self.state),
            None => write!(f, "{}", self.state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_graver_fact_overrides_the_earlier_ones() {
        let facts: [(fn(&mut MachineEvidence), _); 11] = [
            (|it| it.failed_works = 2, "Healthy None"),
            (
                |it| it.clock_offset = Duration::from_secs(59),
                "Healthy None",
            ),
            (|it| it.failed_works = 3, "Suspect Some(RunsFail)"),
            (
                |it| it.disk = Some(Sickness::SlowDisk),
                "Suspect Some(DiskSlow)",
            ),
            (|it| it.failed_trials = 1, "Quarantined Some(TrialsFail)"),
            (|it| it.cannot_start = true, "Quarantined Some(CannotStart)"),
            (|it| it.clock_offset *= 2, "Quarantined Some(ClockWrong)"),
            (
                |it| it.disk = Some(Sickness::FullDisk),
                "Quarantined Some(DiskFull)",
            ),
            (
                |it| it.disk = Some(Sickness::HangingDisk),
                "Quarantined Some(DiskHangs)",
            ),
            (|it| it.is_silent = true, "Lost Some(Silent)"),
            (|it| it.is_removed = true, "Removed Some(Removed)"),
        ];
        let mut evidence = MachineEvidence::default();
        for (add, expected) in facts {
            add(&mut evidence);
            let MachineHealth { state, reason } = evidence.health();
            assert_eq!(format!("{state:?} {reason:?}"), expected);
        }
    }

    #[test]
    fn reason_of_a_later_release_decodes_as_unknown() {
        let reason: MachineReason = serde_json::from_str(r#""Later""#).unwrap();
        assert_eq!(reason, MachineReason::Unknown);
    }
}
