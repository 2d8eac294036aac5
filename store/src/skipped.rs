//! The revisions that a store has left out as a precaution.

use crate::Revision;
use std::sync::Arc;

/// The number of ranges that are remembered. An older one looks like the bump of a restore.
const MAX_RANGES: usize = 1024;

/// The revisions that a store has left out, because a lost copy of its data may have used them.
///
/// A store that cannot tell a restart of its database from a restore skips ahead after both. The
/// skip then says nothing about a loss. A client that has seen one of the skipped revisions does.
///
/// ```
/// use luthier_env::WallTime;
/// use luthier_store::{Command, Put, Revision, State, Txn};
///
/// let mut state = State::new();
/// state.skip_as_precaution(WallTime(1_800_000_000_000_000_000), 0);
/// state.apply(&Command::Txn(Txn::new().then(Put::new("k", "v"))))?;
///
/// let (skipped, newest) = (state.skipped_revisions(), state.status().revision);
/// assert_eq!(skipped.distance(Revision(1), newest), Some(1));
/// assert_eq!(skipped.distance(Revision(2), newest), None);
/// # Ok::<_, luthier_store::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedRevisions(Option<Arc<[(Revision, Revision)]>>);

impl SkippedRevisions {
    /// Returns whether the store has left `revision` out.
    pub fn contains(&self, revision: Revision) -> bool {
        let mut ranges = self.ranges().iter();
        ranges.any(|(start, end)| *start < revision && revision < *end)
    }

    /// Returns the number of revisions after `earlier` and up to `later` that were not left out.
    /// Returns `None` if `earlier` itself was, or if it is the greater one.
    pub fn distance(&self, earlier: Revision, later: Revision) -> Option<u64> {
        if self.contains(earlier) {
            return None;
        }
        let overlap = |(start, end): &(Revision, Revision)| {
            end.0.min(later.0).saturating_sub(start.0.max(earlier.0))
        };
        let left_out: u64 = self.ranges().iter().map(overlap).sum();
        Some(later.0.checked_sub(earlier.0)? - left_out)
    }

    /// Returns the last revision before each skip and the last one within it, in order.
    pub(crate) fn ranges(&self) -> &[(Revision, Revision)] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Keeps the newest of `ranges`, which must be in order and must not overlap.
    pub(crate) fn from_ranges(ranges: &[(Revision, Revision)]) -> Self {
        let newest = &ranges[ranges.len().saturating_sub(MAX_RANGES)..];
        Self((!newest.is_empty()).then(|| newest.into()))
    }

    /// Adds a skip. It replaces the last one if no write has followed that.
    pub(crate) fn add(&mut self, start: Revision, end: Revision) {
        let mut ranges = self.ranges().to_vec();
        ranges.retain(|(_, other_end)| *other_end <= start);
        ranges.push((start, end));
        *self = Self::from_ranges(&ranges);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_counts_only_the_revisions_that_were_used() {
        let mut skipped = SkippedRevisions::default();
        skipped.add(Revision(10), Revision(50));
        skipped.add(Revision(10), Revision(100));
        skipped.add(Revision(103), Revision(1000));

        for (earlier, later, expected) in [
            (5, 10, Some(5)),
            (10, 101, Some(1)),
            (5, 1002, Some(10)),
            (101, 103, Some(2)),
            (11, 101, None),
            (70, 101, None),
            (104, 1001, None),
            (6, 5, None),
        ] {
            let distance = skipped.distance(Revision(earlier), Revision(later));
            assert_eq!(distance, expected, "from {earlier} to {later}");
        }
    }

    #[test]
    fn oldest_range_is_forgotten_at_the_bound() {
        let mut skipped = SkippedRevisions::default();
        for number in 0..=MAX_RANGES as u64 {
            skipped.add(Revision(10 * number), Revision(10 * number + 5));
        }

        assert!(!skipped.contains(Revision(1)));
        assert!(skipped.contains(Revision(11)));
    }
}
