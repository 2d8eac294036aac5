use crate::{
    Event, KeyRange, Revision,
    index::Page,
    record::{OVERHEAD, Record},
};
use std::{collections::VecDeque, slice, sync::Arc};

/// One step of the history. A revision has one or more.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// A new version, and the one that it replaced.
    Put(Record, Option<Record>),
    /// A key was deleted; this was its last version.
    Delete(Revision, Record),
    /// A part of a large range was deleted.
    DeletePage(Revision, Arc<Page>),
}

impl Change {
    pub(crate) fn revision(&self) -> Revision {
        match self {
            Self::Put(new, _) => new.modified(),
            Self::Delete(at, _) | Self::DeletePage(at, _) => *at,
        }
    }

    /// The versions that it ended.
    pub(crate) fn ended(&self) -> &[Record] {
        match self {
            Self::Put(_, old) => old.as_slice(),
            Self::Delete(_, old) => slice::from_ref(old),
            Self::DeletePage(_, page) => page.records(),
        }
    }

    /// The version that it wrote, or those that it deleted.
    pub(crate) fn subjects(&self) -> &[Record] {
        match self {
            Self::Put(new, _) => slice::from_ref(new),
            deletion => deletion.ended(),
        }
    }

    /// The first and the last key that it changed.
    pub(crate) fn keys(&self) -> (&[u8], &[u8]) {
        match self {
            Self::Put(record, _) | Self::Delete(_, record) => (record.key(), record.key()),
            Self::DeletePage(_, page) => (page.first_key(), page.last_key()),
        }
    }

    /// What a watch of `keys` is told, with or without previous values.
    pub(crate) fn events<'a>(
        &'a self,
        keys: &'a KeyRange,
        prev: bool,
    ) -> impl Iterator<Item = Event> + 'a {
        let wanted = self
            .subjects()
            .iter()
            .filter(|record| keys.contains(record.key()));
        wanted.map(move |record| match self {
            Self::Put(_, old) => Event::put(
                record.to_kv(),
                old.as_ref().filter(|_| prev).map(Record::to_kv),
            ),
            Self::Delete(at, _) | Self::DeletePage(at, _) => {
                Event::delete(record.key_bytes(), *at, prev.then(|| record.to_kv()))
            }
        })
    }

    /// Bytes that are given back with it.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::DeletePage(_, page) => page.bytes() + OVERHEAD * page.records().len() as u64,
            one => OVERHEAD + one.ended().first().map_or(0, Record::size),
        }
    }
}

/// Every change since the last compaction, in order. All watches read this one: a slow one holds up nobody.
///
/// Changes are numbered by their position, from 1. They are kept in chunks, which clones share.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Invariant: none is empty.
    chunks: VecDeque<Chunk>,
    pushed: u64,
    bytes: u64,
}

/// Changes that follow each other.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    changes: Arc<VecDeque<Change>>,
    /// The position of the first change.
    start: u64,
    /// The revision of the last.
    last: Revision,
    bytes: u64,
}

/// A chunk is closed when it has so many changes,
const CHUNK: usize = if cfg!(test) { 8 } else { 512 };
/// or so many bytes.
const CHUNK_BYTES: u64 = 1 << 20;

impl Chunk {
    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter()
    }
}

impl History {
    /// The position that the next change gets.
    pub(crate) fn end(&self) -> u64 {
        self.pushed + 1
    }

    /// The sum of [`Change::size`].
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, change: Change) {
        let (last, bytes) = (change.revision(), change.size());
        match self.chunks.back_mut() {
            Some(chunk) if chunk.changes.len() < CHUNK && chunk.bytes < CHUNK_BYTES => {
                Arc::make_mut(&mut chunk.changes).push_back(change);
                chunk.last = last;
                chunk.bytes += bytes;
            }
            _ => self.chunks.push_back(Chunk {
                changes: Arc::new([change].into()),
                start: self.end(),
                last,
                bytes,
            }),
        }
        self.pushed += 1;
        self.bytes += bytes;
    }

    /// The change at `position`, unless it is forgotten.
    pub(crate) fn get(&self, position: u64) -> Option<&Change> {
        let chunk = match self.chunks.back()? {
            newest if newest.start <= position => newest,
            _ => {
                &self.chunks[self
                    .chunks
                    .partition_point(|c| c.start <= position)
                    .checked_sub(1)?]
            }
        };
        chunk.changes.get((position - chunk.start) as usize)
    }

    /// The changes at `revision` and after.
    pub(crate) fn since(&self, revision: Revision) -> impl Iterator<Item = &Change> {
        let mut chunks = self
            .chunks
            .range(self.chunks.partition_point(|c| c.last < revision)..);
        let first = chunks.next().map(|Chunk { changes, .. }| {
            changes.range(changes.partition_point(|c| c.revision() < revision)..)
        });
        first
            .into_iter()
            .flatten()
            .chain(chunks.flat_map(Chunk::changes))
    }

    #[cfg(feature = "journal")]
    pub(crate) fn into_changes(self) -> impl Iterator<Item = Change> {
        self.chunks
            .into_iter()
            .flat_map(|chunk| Arc::unwrap_or_clone(chunk.changes))
    }

    /// Takes out the oldest change if it is not newer than `revision`.
    pub(crate) fn forget(&mut self, revision: Revision) -> Option<Change> {
        self.oldest().filter(|oldest| *oldest <= revision)?;
        let chunk = self.chunks.front_mut()?;
        let change = Arc::make_mut(&mut chunk.changes).pop_front()?;
        let bytes = change.size();
        chunk.start += 1;
        chunk.bytes -= bytes;
        self.bytes -= bytes;
        self.chunks.pop_front_if(|chunk| chunk.changes.is_empty());
        Some(change)
    }

    /// Takes out the oldest chunk if nothing in it is newer than `revision`.
    pub(crate) fn forget_chunk(&mut self, revision: Revision) -> Option<Chunk> {
        let chunk = self.chunks.pop_front_if(|chunk| chunk.last <= revision)?;
        self.bytes -= chunk.bytes;
        Some(chunk)
    }

    /// The revision of the oldest change that is kept.
    pub(crate) fn oldest(&self) -> Option<Revision> {
        Some(self.chunks.front()?.changes.front()?.revision())
    }

    /// The revision up to which the changes take half of the bytes.
    pub(crate) fn middle(&self) -> Option<Revision> {
        let mut left = self.bytes / 2;
        let mut reaches = |bytes| {
            let reached = bytes >= left;
            left -= if reached { 0 } else { bytes };
            reached
        };
        let chunk = self.chunks.iter().find(|c| reaches(c.bytes))?;
        Some(chunk.changes().find(|c| reaches(c.size()))?.revision())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Meta;

    fn extend(history: &mut History, revisions: impl Iterator<Item = u64>) {
        let record = Record::new(b"k", b"v", Meta::default(), Default::default());
        revisions.for_each(|r| history.push(Change::Delete(Revision(r), record.clone())));
    }

    fn since(history: &History, revision: u64) -> Vec<u64> {
        history
            .since(Revision(revision))
            .map(|c| c.revision().0)
            .collect()
    }

    #[test]
    fn it_is_read_by_revision_and_position_across_chunks_and_after_forgetting() {
        let mut h = History::default();
        extend(&mut h, (0..5000).map(|i| i / 2)); // two changes each
        assert_eq!(since(&h, 0).len(), 5000);
        assert_eq!(since(&h, 512)[..3], [512, 512, 513]);
        assert_eq!(since(&h, 2500), [0; 0]);
        while h.forget_chunk(Revision(700)).is_some() {}
        while h.forget(Revision(700)).is_some() {}
        assert_eq!(since(&h, 0)[..3], [701, 701, 702]);
        let found = [1402, 1403, 5000, 5001].map(|at| h.get(at).map(|c| c.revision().0));
        assert_eq!(found, [None, Some(701), Some(2499), None]);
        assert_eq!(
            h.bytes(),
            h.since(Revision(0)).map(Change::size).sum::<u64>()
        );
    }

    #[test]
    fn the_middle_is_found_within_a_chunk() {
        for length in [2, 6, 14, 100] {
            let mut h = History::default();
            extend(&mut h, 1..=length);
            assert_eq!(h.middle(), Some(Revision(length / 2)));
        }
    }

    #[test]
    fn a_clone_stays_as_it_was() {
        let mut h = History::default();
        extend(&mut h, 0..3);
        let before = h.clone();
        extend(&mut h, 3..4);
        h.forget(Revision(0));
        assert_eq!(since(&before, 0), [0, 1, 2]);
        assert_eq!(since(&h, 0), [1, 2, 3]);
    }
}
