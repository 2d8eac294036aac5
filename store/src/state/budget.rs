//! How much one transaction may read. Its answer is made in one piece while writers wait, on every member and again at each start,
//! so a short request must not be able to ask for gigabytes.

use super::State;
use crate::{Error, ErrorKind, KeyRange, Op, RangeRequest, Result, Txn};

/// So many keys of the present are counted for the price of one that is read.
const COUNTED: usize = 64;
/// The least that a range of the past costs: it also passes deleted keys, of which members keep different numbers.
const PAST: usize = Txn::MAX_KEYS_READ / 16;

impl State {
    /// Invariant: the verdict depends on nothing that differs between members, such as pages or what is pruned.
    pub(super) fn within_budget(&self, txn: &Txn) -> Result<()> {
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

    /// What is `left` after the compares and both sides; `None`: less than nothing.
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

    /// It may stop looking at `enough`.
    fn cost(&self, range: &RangeRequest, enough: usize) -> usize {
        if matches!(range.keys, KeyRange::One(_)) || self.readable(range, "txn").is_err() {
            return 1;
        }
        if let Some(at) = range.at {
            // keys that were created since are looked at too
            let then = self.versions.at(&range.keys, at).take(enough).count();
            return then.max(self.count(&range.keys)).max(PAST);
        }
        let returned = match range.limit {
            _ if range.count_only => 0,
            0 => enough,
            limit => limit.min(enough),
        };
        let counted = match range.total || range.count_only {
            true => self.count(&range.keys) / COUNTED,
            false => 0,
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
    fn a_long_key_is_in_memory_once_however_often_it_is_read() {
        let mut state = State::new();
        let put = Put::new(vec![b'k'; 1 << 20], "");
        state.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        let all = RangeRequest::new(KeyRange::all());
        let [first, second] = [all.clone(), all.with_keys_only()].map(|r| state.range(&r).unwrap());
        assert_eq!(first.kvs[0].key.as_ptr(), second.kvs[0].key.as_ptr());
    }

    #[test]
    fn every_way_to_read_many_keys_is_charged_and_a_refusal_writes_nothing() {
        let mut state = State::new();
        for n in 0..2500 {
            let put = Put::new(format!("k{n}"), "");
            state.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        }
        let (keys, before) = (KeyRange::prefix("k"), state.status());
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
            state.within_budget(&txn).unwrap();
            let refused = state.apply(&Command::Txn(txn.then(read))).unwrap_err();
            assert_eq!(
                (refused.kind(), &state.status()),
                (&ErrorKind::TooLarge, &before)
            );
        }
    }
}
