//! The revision at which a restored state continues.

use super::State;
use crate::{Revision, SkippedRevisions};
use luthier_env::{Env, WallTime};
use std::ops::Range;

/// The readings of a clock that has been set: from 2025 to 2112, in microseconds since 1970.
const PLAUSIBLE_MICROS: Range<u64> = 1_735_689_600_000_000..1 << 52;
/// The steps without such a clock. Thousands of them fit between 2^52 and 2^53.
const RANDOM_STEP_REVISIONS: Range<u64> = 1_000_000_000..1 << 40;

/// The revisions strictly between `start` and `end`, which this state has never had. A lost copy of
/// it may have, so a client that names one must list again.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) start: Revision,
    /// A revision with the same keys as `start`. The first write after the gap follows it.
    pub(crate) end: Revision,
}

impl State {
    /// [Skips](Self::skip) to a revision that no other copy of this state has used, and that is
    /// after `seen`, the newest one that the caller knows of.
    ///
    /// That is the time in microseconds, which no store's writes overtake. If the clock is unset or
    /// behind, the step is random, so that an overlap is unlikely. Either way revisions stay below
    /// 2<sup>53</sup>, where JSON's numbers lose precision.
    pub fn skip_to_unused_revision(&mut self, env: &Env, seen: Revision) {
        let unused = self.draw_unused_revision(env, seen);
        self.skip(unused.0 - self.revision.0);
    }

    /// Gives the next write a revision that no other copy of this state has used, chosen as by
    /// [`skip_to_unused_revision`](Self::skip_to_unused_revision). The current revision and the
    /// history stay.
    ///
    /// A watch after a revision in between fails with [`Compacted`](crate::ErrorKind::Compacted),
    /// and no read at one succeeds.
    ///
    /// ```
    /// use luthier_store::{Command, Put, RangeRequest, Revision, State, Txn};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let mut state = State::new();
    /// state.continue_at_unused_revision(&luthier_env::Env::real(), Revision(7));
    /// assert_eq!(state.status().revision, Revision(1));
    ///
    /// state.apply(&Command::Txn(Txn::new().then(Put::new("k", "v"))))?;
    /// assert!(state.status().revision > Revision(7));
    /// assert!(state.range(&RangeRequest::new("k").with_revision(Revision(1))).is_ok());
    /// assert!(state.range(&RangeRequest::new("k").with_revision(Revision(7))).is_err());
    /// # Ok::<_, Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    pub fn continue_at_unused_revision(&mut self, env: &Env, seen: Revision) {
        let unused = self.draw_unused_revision(env, seen);
        self.continue_after(unused);
    }

    /// Does what [`continue_at_unused_revision`](Self::continue_at_unused_revision) does, when it
    /// is unknown whether anything was lost. Clients do not take this skip for a restore.
    ///
    /// The result depends only on the arguments, so all members can apply it.
    pub fn skip_as_precaution(&mut self, now: WallTime, random: u64) {
        let own = self.pending_gap().map_or(self.revision, |gap| gap.end);
        let unused = Revision(unused_revision(own.0, now.0 / 1000, random));
        self.continue_after(unused);
        self.skipped.add(self.revision, unused);
    }

    /// Returns the revisions that [`skip_as_precaution`](Self::skip_as_precaution) has left out.
    pub fn skipped_revisions(&self) -> SkippedRevisions {
        self.skipped.clone()
    }

    fn continue_after(&mut self, unused: Revision) {
        if self.pending_gap().is_some() {
            self.gaps.pop();
        }
        self.open_gap(unused);
    }

    /// Returns the revision of the next write.
    pub(super) fn next_revision(&self) -> Revision {
        self.pending_gap()
            .map_or(self.revision, |gap| gap.end)
            .next()
    }

    /// Returns the gap that no write has followed yet.
    pub(crate) fn pending_gap(&self) -> Option<&Gap> {
        self.gaps.last().filter(|gap| gap.start == self.revision)
    }

    pub(crate) fn gap_at(&self, revision: Revision) -> Option<&Gap> {
        let mut gaps = self.gaps.iter();
        gaps.find(|gap| gap.start < revision && revision < gap.end)
    }

    pub(super) fn open_gap(&mut self, end: Revision) {
        let start = self.revision;
        if start < end {
            self.gaps.push(Gap { start, end });
        }
    }

    fn draw_unused_revision(&self, env: &Env, seen: Revision) -> Revision {
        let nanos = env.wall().0;
        let mut random = [0; 8];
        env.secret(&format!("unused revision {nanos}"), &mut random);

        let own = self.pending_gap().map_or(self.revision, |gap| gap.end);
        let newest = own.max(seen).0;
        Revision(unused_revision(
            newest,
            nanos / 1000,
            u64::from_le_bytes(random),
        ))
    }
}

fn unused_revision(newest: u64, now_micros: u64, random: u64) -> u64 {
    if PLAUSIBLE_MICROS.contains(&now_micros) && now_micros > newest {
        return now_micros;
    }
    let Range { start, end } = RANDOM_STEP_REVISIONS;
    newest.saturating_add(start + random % (end - start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, ErrorKind, LeaseId, Put, RangeRequest, StateMachine, Txn, WatchRequest};

    const NOW: u64 = 1_800_000_000_000_000;

    fn put(state: &mut State, put: Put) -> Revision {
        state.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        state.revision
    }

    #[test]
    fn precautionary_skip_outlasts_a_compaction_and_a_snapshot() {
        let mut state = State::new();
        state.skip_as_precaution(WallTime(NOW * 1000), 0);
        let newest = put(&mut state, Put::new("k", "new"));
        state.apply(&Command::Compact(newest)).unwrap();

        let loaded = State::load(state.save().map(Ok)).unwrap();

        assert_eq!(newest, Revision(NOW + 1));
        assert!(loaded.skipped_revisions().contains(Revision(2)));
        assert_eq!(loaded.skipped_revisions(), state.skipped_revisions());
    }

    /// Returns a state at revision 2, whose next write gets 101.
    fn before_gap() -> State {
        let mut state = State::new();
        put(&mut state, Put::new("k", "old"));
        state.open_gap(Revision(100));
        state
    }

    fn read(state: &State, at: u64) -> Result<String, ErrorKind> {
        let found = state.range(&RangeRequest::new("k").with_revision(Revision(at)));
        let found = found.map_err(|e| e.kind().clone())?;
        Ok(String::from_utf8(found.kvs[0].value.to_vec()).unwrap())
    }

    #[test]
    fn write_after_a_gap_keeps_the_history_and_rejects_reads_in_between() {
        let mut state = before_gap();

        assert_eq!(put(&mut state, Put::new("k", "new")), Revision(101));
        assert_eq!(put(&mut state, Put::new("other", "")), Revision(102));

        let oldest = Revision(100);
        assert_eq!(read(&state, 2).unwrap(), "old");
        assert_eq!(read(&state, 3), Err(ErrorKind::Compacted { oldest }));
        assert_eq!(read(&state, 99), Err(ErrorKind::Compacted { oldest }));
        assert_eq!(read(&state, 100).unwrap(), "old");
        assert_eq!(read(&state, 101).unwrap(), "new");
    }

    #[test]
    fn watch_after_a_revision_in_a_gap_fails_before_and_after_the_first_write() {
        let mut written = before_gap();
        put(&mut written, Put::new("k", "new"));

        for state in [before_gap(), written] {
            let machine = StateMachine::new(state);
            let watch = |after| machine.watch(WatchRequest::new("k").with_after(Revision(after)));
            for after in [3, 99] {
                let error = watch(after).err().unwrap();
                let oldest = Revision(100);
                assert_eq!(*error.kind(), ErrorKind::Compacted { oldest });
            }
            for after in [1, 2, 100] {
                assert!(watch(after).is_ok(), "{after}");
            }
        }
    }

    #[test]
    fn revoked_lease_deletes_its_keys_after_the_gap() {
        let mut state = State::new();
        state.apply(&Command::Grant(LeaseId(1), 60, 0)).unwrap();
        put(&mut state, Put::new("k", "v").with_lease(LeaseId(1)));
        state.open_gap(Revision(100));

        state.apply(&Command::Revoke(LeaseId(1))).unwrap();

        assert_eq!(state.revision, Revision(101));
    }

    #[test]
    fn gap_survives_a_snapshot_a_skip_and_a_compaction_until_it_is_compacted_itself() {
        let reload = |state: &State| State::load(state.save().map(Ok)).unwrap();
        let mut state = reload(&before_gap());
        state.skip(8);
        state.apply(&Command::Compact(Revision(10))).unwrap();
        assert_eq!(put(&mut state, Put::new("k", "new")), Revision(101));

        let mut state = reload(&state);
        assert!(read(&state, 10).is_ok() && read(&state, 11).is_err());
        state.apply(&Command::Compact(Revision(50))).unwrap();
        assert_eq!(state.compacted, Revision(100));
        assert!(state.gaps.is_empty());
    }

    #[test]
    fn revision_follows_a_clock_that_is_set() {
        assert_eq!(unused_revision(7, NOW, 1), NOW);
        assert_eq!(unused_revision(NOW, NOW + 5000, 1), NOW + 5000);
    }

    #[test]
    fn wrong_clock_gives_a_random_step_below_2_to_the_53() {
        for (newest, clock) in [(7, 30_000_000), (NOW, NOW - 1), (7, u64::MAX / 1000)] {
            assert_eq!(unused_revision(newest, clock, 5), newest + 1_000_000_005);
            assert!(unused_revision(newest, clock, u64::MAX) < 1 << 53);
        }
    }
}
