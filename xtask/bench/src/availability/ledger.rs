//! Judges what clients were told.
//!
//! Each writer counts up in a ConfigMap of its own, by compare and swap. So every version has the count of the one before plus one,
//! whatever became of requests without an answer, and a lost write fails the next swap and shows in the read after it.

use super::client::field;
use crate::Outcome;
use luthier::env::Mono;
use std::time::Duration;

pub(super) const WRITERS: usize = 32;
pub(super) const WATCHERS: usize = 4;

/// One version of a writer's ConfigMap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) writer: usize,
    pub(super) count: u64,
    pub(super) revision: u64,
}

impl Version {
    pub(super) fn parse(json: &str) -> Outcome<Self> {
        Ok(Self {
            writer: field(json, "by")?.parse()?,
            count: field(json, "count")?.parse()?,
            revision: field(json, "resourceVersion")?.parse()?,
        })
    }

    /// Whether a read that began after `known` was acknowledged may return this.
    pub(super) fn includes(self, known: Self) -> bool {
        self == known || (self.count > known.count && self.revision > known.revision)
    }
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The last that each writer was told.
    pub(super) known: [Version; WRITERS],
    pub(super) watchers: [Position; WATCHERS],
    pub(super) writes: usize,
    /// Requests that failed or took too long.
    pub(super) failed: usize,
    pub(super) lost: usize,
    pub(super) gaps: usize,
    pub(super) repeats: usize,
    last_write: Option<Mono>,
    longest_pause: Duration,
}

/// How far a watcher has come.
#[derive(Debug, Default)]
pub(super) struct Position {
    pub(super) revision: u64,
    counts: [u64; WRITERS],
}

impl Ledger {
    pub(super) fn acknowledged(&mut self, version: Version, now: Mono) {
        self.known[version.writer] = version;
        self.writes += 1;
        let pause = now - self.last_write.replace(now).unwrap_or(now);
        self.longest_pause = self.longest_pause.max(pause);
    }

    /// A writer has read its own ConfigMap.
    pub(super) fn read(&mut self, version: Version) {
        let known = std::mem::replace(&mut self.known[version.writer], version);
        self.lost += usize::from(!version.includes(known));
    }

    pub(super) fn watched(&mut self, watcher: usize, version: Version) {
        let at = &mut self.watchers[watcher];
        let before = std::mem::replace(&mut at.counts[version.writer], version.count);
        self.gaps += usize::from(version.count > before + 1);
        self.repeats += usize::from(version.count <= before || version.revision <= at.revision);
        at.revision = version.revision;
    }

    /// A watcher was refused its revision, and goes on from the newest.
    pub(super) fn expired(&mut self, watcher: usize) {
        self.gaps += 1;
        self.watchers[watcher].revision = self.revision();
    }

    pub(super) fn revision(&self) -> u64 {
        self.known.iter().map(|v| v.revision).max().unwrap_or(0)
    }

    /// Whether every watcher has seen all of these.
    pub(super) fn all_saw(&self, versions: &[Version]) -> bool {
        let saw = |at: &Position| versions.iter().all(|v| at.counts[v.writer] >= v.count);
        self.watchers.iter().all(saw)
    }

    /// The longest time between two acknowledged writes since this was last asked.
    pub(super) fn take_pause(&mut self) -> Duration {
        std::mem::take(&mut self.longest_pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(count: u64, revision: u64) -> Version {
        Version {
            writer: 0,
            count,
            revision,
        }
    }

    #[test]
    fn a_write_that_is_gone_or_replaced_is_lost() {
        for (count, revision, lost) in [(2, 20, 0), (3, 21, 0), (1, 10, 1), (2, 21, 1)] {
            let mut ledger = Ledger::default();
            ledger.acknowledged(version(2, 20), Mono(Duration::ZERO));
            ledger.read(version(count, revision));
            assert_eq!(ledger.lost, lost, "{count} at {revision}");
        }
    }

    #[test]
    fn gaps_and_repeats_are_told_apart() {
        for (counts, found) in [
            ([1, 2, 3], (0, 0)),
            ([1, 3, 4], (1, 0)),
            ([1, 1, 2], (0, 1)),
        ] {
            let mut ledger = Ledger::default();
            for count in counts {
                ledger.watched(0, version(count, count * 10));
            }
            assert_eq!((ledger.gaps, ledger.repeats), found, "{counts:?}");
        }
    }
}
