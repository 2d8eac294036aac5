use crate::{
    KeyRange, Revision,
    history::{Change, Chunk, History},
    index::{Index, MAX_PAGE_RECORDS, Page},
    record::{Meta, Record, SKIP_LEVELS},
};
use bytes::Bytes;
use imbl::OrdMap;
use std::{iter::Peekable, sync::Arc};

/// All readable versions of all keys.
///
/// A generation of a key lasts from its creation to its deletion, as in etcd. The last version of
/// each generation is indexed by key in exactly one of `live`, `deleted` and `deleted_ranges`.
/// Earlier versions are reached through the history. An update therefore touches one index, and
/// compacting it touches none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Versions {
    live: Index,
    /// Deleted keys, by key and deletion revision.
    deleted: OrdMap<(Bytes, Revision), Record>,
    /// Large deleted ranges, kept as their original pages, by deletion revision and history
    /// position.
    deleted_ranges: OrdMap<(Revision, u64), Arc<[Arc<Page>]>>,
    history: History,
}

/// Number of keys from which a deletion is stored in `deleted_ranges`.
const LARGE_RANGE_KEYS: usize = 2 * MAX_PAGE_RECORDS;

type Records<'a> = Box<dyn Iterator<Item = &'a Record> + 'a>;

impl Versions {
    pub(crate) fn live(&self) -> &Index {
        &self.live
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// Returns the records in `keys` as of `revision`, in key order. `revision` must not be
    /// compacted.
    pub(crate) fn at<'a>(
        &'a self,
        keys: &'a KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Record> {
        let deleted = self
            .deleted
            .range((keys.start().clone(), revision)..)
            .take_while(|((key, _), _)| !keys.ends_before(key))
            .filter_map(move |((_, at), last)| (*at > revision).then_some(last));
        let mut generations: Vec<Records<'a>> = vec![
            Box::new(self.live.slices(keys).flatten()),
            Box::new(deleted),
        ];
        for (_, pages) in self.deleted_ranges.range((revision.next(), 0)..) {
            let pages = &pages[pages.partition_point(|p| p.last_key() < keys.start())..];
            let pages = pages
                .iter()
                .take_while(|p| !keys.ends_before(p.first_key()));
            generations.push(Box::new(pages.flat_map(|p| p.in_range(keys))));
        }
        merge(generations).filter_map(move |last| self.rewind(last, revision))
    }

    /// Returns the version that the generation of `last` had at `revision`, if it existed then.
    fn rewind<'a>(&'a self, last: &'a Record, revision: Revision) -> Option<&'a Record> {
        if last.modified() <= revision {
            return Some(last);
        }
        if last.meta().created > revision {
            return None;
        }
        let first_after = self.walk_back(last, revision).last()?;
        self.replaced_at(first_after.links()[0])
    }

    /// Follows the skip list from a version back to the first version after `revision`.
    fn walk_back<'a>(
        &'a self,
        from: &'a Record,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Record> {
        let mut level = SKIP_LEVELS - 1;
        std::iter::successors(Some(from), move |record| {
            let links = record.links();
            loop {
                match self.replaced_at(links[level]) {
                    Some(earlier) if earlier.modified() > revision => return Some(earlier),
                    _ => level = level.checked_sub(1)?,
                }
            }
        })
    }

    fn replaced_at(&self, position: u64) -> Option<&Record> {
        self.history.get(position)?.superseded().first()
    }

    /// Writes the next version of a key, keeping the current value if `value` is `None`. Returns
    /// the replaced version.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        meta: impl FnOnce(Option<Meta>) -> Meta,
    ) -> Option<&Record> {
        let position = self.history.end();
        let (new, old) = self.live.upsert(key, |old| {
            let value = value.or_else(|| old.map(Record::value)).unwrap_or_default();
            let links = old.map(|old| old.links_of_next(position));
            Record::new(
                key,
                value,
                meta(old.map(Record::meta)),
                links.unwrap_or_default(),
            )
        });
        self.history.push(Change::Put(new, old));
        self.replaced_at(position)
    }

    /// Inserts a version from before the compaction, without a history entry.
    #[cfg(feature = "journal")]
    pub(crate) fn put_compacted(&mut self, key: &[u8], value: &[u8], meta: Meta) {
        self.live
            .upsert(key, |_| Record::new(key, value, meta, [0; SKIP_LEVELS]));
    }

    /// Deletes `keys` and returns their last versions.
    pub(crate) fn delete(&mut self, keys: &KeyRange, at: Revision) -> Vec<Arc<Page>> {
        let pages = self.live.cut(keys);
        let records = || pages.iter().flat_map(|page| page.records());
        if records().count() >= LARGE_RANGE_KEYS {
            self.deleted_ranges
                .insert((at, self.history.end()), pages[..].into());
            for page in &pages {
                self.history.push(Change::DeletePage(at, page.clone()));
            }
        } else {
            for last in records() {
                self.deleted
                    .insert((Bytes::copy_from_slice(last.key()), at), last.clone());
                self.history.push(Change::Delete(at, last.clone()));
            }
        }
        pages
    }

    /// Calls [`History::pop_compacted`] and removes the change from the indexes.
    pub(crate) fn pop_compacted(&mut self, compacted: Revision) -> Option<Change> {
        self.history
            .pop_compacted(compacted)
            .inspect(|change| self.unlink(change))
    }

    /// Calls [`History::pop_compacted_chunk`] and removes its changes from the indexes.
    pub(crate) fn pop_compacted_chunk(&mut self, compacted: Revision) -> Option<Chunk> {
        let chunk = self.history.pop_compacted_chunk(compacted)?;
        chunk.changes().for_each(|change| self.unlink(change));
        Some(chunk)
    }

    fn unlink(&mut self, change: &Change) {
        match change {
            Change::Put(..) => {}
            Change::Delete(at, last) => {
                self.deleted
                    .remove(&(Bytes::copy_from_slice(last.key()), *at));
            }
            Change::DeletePage(at, _) => {
                if let Some((&range, _)) = self.deleted_ranges.get_prev(&(*at, u64::MAX)) {
                    self.deleted_ranges.remove(&range);
                }
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn has_deleted(&self) -> bool {
        !self.deleted.is_empty() || !self.deleted_ranges.is_empty()
    }
}

/// Merges sorted runs into one, as a balanced tree of two-way merges.
fn merge<'a>(mut runs: Vec<Records<'a>>) -> Records<'a> {
    if runs.len() == 1 {
        return runs.swap_remove(0);
    }
    let upper = runs.split_off(runs.len() / 2);
    let [mut a, mut b]: [Peekable<_>; 2] = [runs, upper].map(|half| merge(half).peekable());
    Box::new(std::iter::from_fn(move || match (a.peek(), b.peek()) {
        (Some(x), Some(y)) if y.key() < x.key() => b.next(),
        (Some(_), _) => a.next(),
        (None, _) => b.next(),
    }))
}

#[cfg(test)]
mod tests {
    use crate::{Command, Put, Revision, State, Txn};

    #[test]
    fn any_version_of_a_hot_key_is_found_in_few_steps_also_after_restore() {
        let mut state = State::new();
        let put = Command::Txn(Txn::new().then(Put::new("k", "")));
        for _ in 0..10_000 {
            state.apply(&put).unwrap();
        }
        state.apply(&Command::Compact(Revision(4500))).unwrap();
        for state in [State::load(state.save().map(Ok)).unwrap(), state] {
            let last = state.versions.live().get(b"k").unwrap();
            for at in (4500..10_001).map(Revision) {
                assert_eq!(state.versions.rewind(last, at).unwrap().modified(), at);
                assert!(state.versions.walk_back(last, at).count() < 50);
            }
        }
    }
}
