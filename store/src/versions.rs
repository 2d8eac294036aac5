use crate::{
    KeyRange, Revision,
    history::{Change, Chunk, History},
    index::{Index, PAGE, Page},
    record::{LEVELS, Meta, Record},
};
use bytes::Bytes;
use imbl::OrdMap;
use std::{iter::Peekable, sync::Arc};

/// Every version of every key that can still be read.
///
/// A key lives from its creation to its deletion, and may live again. The last version of each life is found by its key, in exactly
/// one of three places; from there the history leads back through the earlier ones. So an update touches one index, and compacting it none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Versions {
    live: Index,
    /// By key and revision of the deletion.
    deleted: OrdMap<(Bytes, Revision), Record>,
    /// Large ranges stay the pages that they were. By revision of the deletion and its position in the history.
    deleted_ranges: OrdMap<(Revision, u64), Arc<[Arc<Page>]>>,
    history: History,
}

/// A range of so many keys is large.
const LARGE: usize = 2 * PAGE;

type Records<'a> = Box<dyn Iterator<Item = &'a Record> + 'a>;

impl Versions {
    pub(crate) fn live(&self) -> &Index {
        &self.live
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// What was there at `revision`, which is not compacted, in key order.
    pub(crate) fn at<'a>(
        &'a self,
        keys: &'a KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Record> {
        let deleted = self
            .deleted
            .range((keys.start().clone(), revision)..)
            .take_while(|((key, _), _)| !keys.end_before(key))
            .filter_map(move |((_, at), last)| (*at > revision).then_some(last));
        let mut lives: Vec<Records<'a>> = vec![
            Box::new(self.live.slices(keys).flatten()),
            Box::new(deleted),
        ];
        for (_, pages) in self.deleted_ranges.range((revision.next(), 0)..) {
            let pages = &pages[pages.partition_point(|p| p.last_key() < keys.start())..];
            let pages = pages.iter().take_while(|p| !keys.end_before(p.first_key()));
            lives.push(Box::new(pages.flat_map(|p| p.among(keys))));
        }
        merge(lives).filter_map(move |last| self.rewind(last, revision))
    }

    /// The version that a life had at `revision`, if it had begun.
    fn rewind<'a>(&'a self, last: &'a Record, revision: Revision) -> Option<&'a Record> {
        if last.modified() <= revision {
            return Some(last);
        }
        if last.meta().created > revision {
            return None;
        }
        let first_after = self.way_back(last, revision).last()?;
        self.replaced_at(first_after.links()[0])
    }

    /// From a version to the first one after `revision`, by ever shorter links.
    fn way_back<'a>(
        &'a self,
        from: &'a Record,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Record> {
        let mut level = LEVELS - 1;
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
        self.history.get(position)?.ended().first()
    }

    /// Writes the next version of a key, with the value that it has if none is given. Returns the version that it replaces.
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

    /// Adds a version whose change is compacted.
    #[cfg(feature = "journal")]
    pub(crate) fn put_compacted(&mut self, key: &[u8], value: &[u8], meta: Meta) {
        self.live
            .upsert(key, |_| Record::new(key, value, meta, [0; LEVELS]));
    }

    /// Deletes keys, and returns what they were.
    pub(crate) fn delete(&mut self, keys: &KeyRange, at: Revision) -> Vec<Arc<Page>> {
        let pages = self.live.cut(keys);
        let records = || pages.iter().flat_map(|page| page.records());
        if records().count() >= LARGE {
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

    /// See [`History::forget`].
    pub(crate) fn forget(&mut self, compacted: Revision) -> Option<Change> {
        self.history
            .forget(compacted)
            .inspect(|change| self.unlink(change))
    }

    /// See [`History::forget_chunk`].
    pub(crate) fn forget_chunk(&mut self, compacted: Revision) -> Option<Chunk> {
        let chunk = self.history.forget_chunk(compacted)?;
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

/// Runs in key order as one, by halves.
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
    fn every_version_of_a_hot_key_is_a_few_steps_away_after_a_restore_too() {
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
                assert!(state.versions.way_back(last, at).count() < 50);
            }
        }
    }
}
