//! Checks the clients' responses for lost writes, and their watches for gaps and repeats.
//!
//! Each writer increments a counter in its own ConfigMap by compare-and-swap. Each version
//! therefore has the previous count plus one, even if the outcome of some requests is unknown. A
//! lost write fails the next swap and is detected by the read that follows.

use super::client::field;
use crate::Outcome;
use luthier::env::MonotonicTime;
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

    /// Returns whether a read that began after `known` was acknowledged may return this version.
    pub(super) fn includes(self, known: Self) -> bool {
        self == known || (self.count > known.count && self.revision > known.revision)
    }
}

#[derive(Debug, Default)]
pub(super) struct Checker {
    /// The last version returned to each writer.
    pub(super) known: [Version; WRITERS],
    pub(super) watchers: [Position; WATCHERS],
    pub(super) writes: usize,
    /// The number of requests that failed or timed out.
    pub(super) failed: usize,
    pub(super) lost: usize,
    pub(super) gaps: usize,
    pub(super) repeats: usize,
    last_write: Option<MonotonicTime>,
    longest_pause: Duration,
}

/// The progress of one watcher.
#[derive(Debug, Default)]
pub(super) struct Position {
    pub(super) revision: u64,
    counts: [u64; WRITERS],
}

impl Checker {
    pub(super) fn acknowledged(&mut self, version: Version, now: MonotonicTime) {
        self.known[version.writer] = version;
        self.writes += 1;
        let pause = now - self.last_write.replace(now).unwrap_or(now);
        self.longest_pause = self.longest_pause.max(pause);
    }

    /// Records a writer's read of its own ConfigMap.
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

    /// Records a gap for a watcher whose revision has expired, and resumes it at the newest.
    pub(super) fn expired(&mut self, watcher: usize) {
        self.gaps += 1;
        self.watchers[watcher].revision = self.revision();
    }

    pub(super) fn revision(&self) -> u64 {
        self.known.iter().map(|v| v.revision).max().unwrap_or(0)
    }

    /// Returns whether every watcher has seen all of `versions`.
    pub(super) fn all_saw(&self, versions: &[Version]) -> bool {
        let saw = |at: &Position| versions.iter().all(|v| at.counts[v.writer] >= v.count);
        self.watchers.iter().all(saw)
    }

    /// Returns the longest interval between two acknowledged writes since the previous call.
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
    fn missing_or_replaced_write_counts_as_lost() {
        for (count, revision, lost) in [(2, 20, 0), (3, 21, 0), (1, 10, 1), (2, 21, 1)] {
            let mut checker = Checker::default();
            checker.acknowledged(version(2, 20), MonotonicTime(Duration::ZERO));
            checker.read(version(count, revision));
            assert_eq!(checker.lost, lost, "{count} at {revision}");
        }
    }

    #[test]
    fn watch_gaps_and_repeats_are_counted_separately() {
        for (counts, found) in [
            ([1, 2, 3], (0, 0)),
            ([1, 3, 4], (1, 0)),
            ([1, 1, 2], (0, 1)),
        ] {
            let mut checker = Checker::default();
            for count in counts {
                checker.watched(0, version(count, count * 10));
            }
            assert_eq!((checker.gaps, checker.repeats), found, "{counts:?}");
        }
    }
}
