//! The rules for a status from a backup, after which runs may have begun, ended or been updated.

use super::{Entry, Stamp, Status};
use crate::{
    Workload,
    fleet::{
        unknown::Unknown,
        work::{Spec, State},
    },
};
use luthier_store::Revision;
use serde::{Deserialize, Serialize};

pub(super) const HELD_MESSAGE: &str = "the fleet was restored, and may have lost a run of this \
    exclusive work; call Client::confirm_restore once every agent that may be running is live";

/// A jump in the numbers of runs, past all that a lost history may have used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Gap {
    runs_before: u64,
    next_number: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

impl<W: Spec> Entry<W> {
    /// Drops what the status cannot know after a restore. It can be repeated.
    ///
    /// Each run takes a write, so the restored store's `revision` exceeds the number of any lost run.
    pub(in crate::fleet) fn restore(&mut self, revision: Revision) {
        if self.is_finished() {
            return;
        }
        self.guard();
        self.hold_if_exclusive();

        let status = &mut self.status;
        status.skip_runs(revision.0);
        // As after a reboot, a starting run that its agent lacks may have come and gone.
        status.stamp = Stamp::default();
        for stray in &mut status.strays {
            stray.stamp = Stamp::default();
        }
        if status.runs > 0 {
            status.require_check();
        }
        if status.state == State::Pending && status.agent.is_some() {
            status.bind(None, None);
        }
    }

    /// Forbids further runs of exclusive work until the restore is confirmed.
    pub(in crate::fleet) fn hold_if_exclusive(&mut self) {
        if self.is_exclusive() {
            self.guard();
            self.status.awaits_confirmation = true;
        }
    }

    pub(in crate::fleet) fn release(&mut self) {
        self.status.awaits_confirmation = false;
    }
}

impl Status {
    /// Numbers further runs from `next_number` on.
    fn skip_runs(&mut self, next_number: u64) {
        self.gap = Some(Box::new(Gap {
            runs_before: self.run_count(),
            next_number,
            unknown: Unknown::default(),
        }));
    }

    pub(super) fn next_run(&self) -> u64 {
        let least = self.gap.as_ref().map_or(0, |gap| gap.next_number);
        least.max(self.runs + 1)
    }

    /// Returns the number of runs that are known to have begun.
    pub(super) fn run_count(&self) -> u64 {
        match &self.gap {
            Some(gap) => gap.runs_before + (self.runs + 1).saturating_sub(gap.next_number),
            None => self.runs,
        }
    }

    pub(super) fn is_held_by_restore(&self) -> bool {
        self.awaits_confirmation && self.state == State::Pending && !self.is_deleting
    }
}
