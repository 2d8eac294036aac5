//! The read budget of a transaction.
//!
//! A transaction's response is built in one piece while writers are blocked, on every member and
//! again at each replay. A small request must therefore not be able to read gigabytes.

use super::State;
use crate::{Error, ErrorKind, KeyRange, Op, RangeRequest, Result, Txn};

/// Number of current keys that can be counted for the cost of reading one.
const KEYS_COUNTED_PER_READ: usize = 64;
/// Minimum cost of a range at an older revision. Such a range also scans deleted keys, whose number
/// differs between members.
const MIN_HISTORICAL_RANGE_COST: usize = Txn::MAX_KEYS_READ / 16;

impl State {
    /// Rejects a transaction that exceeds the read budget.
    ///
    /// Invariant: the result depends on nothing that differs between members, such as page layout
    /// or pruning.
    pub(super) fn check_read_budget(&self, txn: &Txn) -> Result<()> {
        self.charge(txn, Txn::MAX_KEYS_READ)
            .map(drop)
            .ok_or_else(|| {
                let subject = format!(
                    "of more than {} keys in one transaction",
                    Txn::MAX_KEYS_READ
                );
                Error::new(ErrorKind::TooLarge, "read").with_subject(subject)
            })
    }

    /// Subtracts the cost of the compares and both branches from `left`. Returns `None` if the
    /// budget is exceeded.
    fn charge(&self, txn: &Txn, mut left: usize) -> Option<usize> {
        for compare in &txn.when {
            left = left.checked_sub(self.count(&compare.keys))?;
        }
        txn.then
            .iter()
            .chain(&txn.otherwise)
            .try_fold(left, |left, op| match op {
                Op::Range(range) => left.checked_sub(self.cost(range, left + 1)),
                Op::Delete(delete) if delete.prev => left.checked_sub(self.count(&delete.keys)),
                Op::Txn(inner) => self.charge(inner, left),
                Op::Put(_) | Op::Delete(_) => Some(left),
            })
    }

    /// Returns the cost of a range. Counting may stop at `enough`.
    fn cost(&self, range: &RangeRequest, enough: usize) -> usize {
        if matches!(range.keys, KeyRange::One(_)) || self.check_readable(range, "txn").is_err() {
            return 1;
        }
        if let Some(at) = range.at {
            // Keys created after that revision are scanned too.
            let then = self.versions.at(&range.keys, at).take(enough).count();
            return then
                .max(self.count(&range.keys))
                .max(MIN_HISTORICAL_RANGE_COST);
        }
        let returned = match range.limit {
            _ if range.count_only => 0,
            0 => enough,
            limit => limit.min(enough),
        };
        let counted = if range.total || range.count_only {
            self.count(&range.keys) / KEYS_COUNTED_PER_READ
        } else {
            0
        };
        let found = self.versions.live().slices(&range.keys).flatten();
        found.take(returned).count().max(counted)
    }

    fn count(&self, keys: &KeyRange) -> usize {
        match keys {
            KeyRange::One(_) => 1,
            range => self.versions.live().slices(range).map(<[_]>::len).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Compare, CompareOp, CompareTarget, Delete, Put};

    #[test]
    fn long_key_is_shared_between_reads() {
        let mut state = State::new();
        let put = Put::new(vec![b'k'; 1 << 20], "");
        state.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        let all = RangeRequest::new(KeyRange::all());
        let [first, second] = [all.clone(), all.with_keys_only()].map(|r| state.range(&r).unwrap());
        assert_eq!(first.kvs[0].key.as_ptr(), second.kvs[0].key.as_ptr());
    }

    #[test]
    fn every_kind_of_bulk_read_is_charged_and_rejection_writes_nothing() {
        let mut state = State::new();
        for n in 0..2500 {
            let put = Put::new(format!("k{n}"), "");
            state.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        }
        let keys = KeyRange::prefix("k");
        let before = state.status();
        let all = || RangeRequest::new(keys.clone());
        let compare = Compare::new(keys.clone(), CompareOp::Greater, CompareTarget::Version(0));
        for (read, most) in [
            (Op::from(all()), 100),
            (all().with_limit(1000).into(), 250),
            (all().with_count_only().into(), 6410),
            (
                all()
                    .with_count_only()
                    .with_revision(before.revision)
                    .into(),
                16,
            ),
            (Delete::new(keys.clone()).with_prev().into(), 100),
            (Txn::new().when(compare).into(), 100),
        ] {
            let write = Txn::new().then(Put::new("other", ""));
            let txn = std::iter::repeat_n(read.clone(), most).fold(write, Txn::then);
            state.check_read_budget(&txn).unwrap();
            let rejected = state.apply(&Command::Txn(txn.then(read))).unwrap_err();
            assert_eq!(
                (rejected.kind(), &state.status()),
                (&ErrorKind::TooLarge, &before)
            );
        }
    }
}
