use crate::{
    Event, KeyRange, Revision,
    index::Page,
    record::{OVERHEAD_BYTES, Record},
};
use std::{collections::VecDeque, slice, sync::Arc};

/// An entry of the MVCC history. A revision consists of one or more.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// A put: the new version, and the version that it replaced.
    Put(Record, Option<Record>),
    /// The deletion of one key, with its last version.
    Delete(Revision, Record),
    /// The deletion of one page of a large range.
    DeletePage(Revision, Arc<Page>),
}

impl Change {
    pub(crate) fn revision(&self) -> Revision {
        match self {
            Self::Put(new, _) => new.modified(),
            Self::Delete(at, _) | Self::DeletePage(at, _) => *at,
        }
    }

    /// Returns the versions that this change replaced or deleted.
    pub(crate) fn superseded(&self) -> &[Record] {
        match self {
            Self::Put(_, old) => old.as_slice(),
            Self::Delete(_, old) => slice::from_ref(old),
            Self::DeletePage(_, page) => page.records(),
        }
    }

    /// Returns the version that this change wrote, or the versions that it deleted.
    pub(crate) fn affected(&self) -> &[Record] {
        match self {
            Self::Put(new, _) => slice::from_ref(new),
            deletion => deletion.superseded(),
        }
    }

    /// Returns the first and last changed key.
    pub(crate) fn keys(&self) -> (&[u8], &[u8]) {
        match self {
            Self::Put(record, _) | Self::Delete(_, record) => (record.key(), record.key()),
            Self::DeletePage(_, page) => (page.first_key(), page.last_key()),
        }
    }

    /// Returns the events for a watch on `keys`, with previous values if `prev` is set.
    pub(crate) fn events<'a>(
        &'a self,
        keys: &'a KeyRange,
        prev: bool,
    ) -> impl Iterator<Item = Event> + 'a {
        let wanted = self
            .affected()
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

    /// Returns the number of bytes that compacting this change frees.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::DeletePage(_, page) => {
                page.bytes() + OVERHEAD_BYTES * page.records().len() as u64
            }
            one => OVERHEAD_BYTES + one.superseded().first().map_or(0, Record::size),
        }
    }
}

/// The ordered log of all changes since the last compaction.
///
/// All watches read this one log, so a slow watch blocks no other. Changes are numbered by
/// position, starting at 1, and are stored in chunks that clones share.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// Invariant: no chunk is empty.
    chunks: VecDeque<Chunk>,
    pushed: u64,
    bytes: u64,
}

/// A run of consecutive changes.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    changes: Arc<VecDeque<Change>>,
    /// The position of the first change.
    start: u64,
    /// The revision of the last change.
    last: Revision,
    bytes: u64,
}

/// Number of changes at which a new chunk is started.
const MAX_CHUNK_CHANGES: usize = if cfg!(test) { 8 } else { 512 };
/// Size at which a new chunk is started.
const MAX_CHUNK_BYTES: u64 = 1 << 20;
/// Number of changes at the end of a chunk that are searched one by one.
const RECENT_CHANGES: usize = if cfg!(test) { 4 } else { 32 };

impl Chunk {
    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter()
    }
}

impl History {
    /// Returns the position of the next change.
    pub(crate) fn end(&self) -> u64 {
        self.pushed + 1
    }

    /// Returns the sum of [`Change::size`] over all changes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, change: Change) {
        let (last, bytes) = (change.revision(), change.size());
        match self.chunks.back_mut() {
            Some(chunk)
                if chunk.changes.len() < MAX_CHUNK_CHANGES && chunk.bytes < MAX_CHUNK_BYTES =>
            {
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

    /// Returns the change at `position`, unless it has been pruned.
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

    /// Returns the changes at and after `revision`.
    pub(crate) fn since(&self, revision: Revision) -> impl Iterator<Item = &Change> {
        let mut chunks = self
            .chunks
            .range(self.chunks.partition_point(|c| c.last < revision)..);
        let first = chunks.next().map(|Chunk { changes, .. }| {
            // Most readers are at the end, and each step of a binary search misses the CPU cache.
            let is_older = |change: &Change| change.revision() < revision;
            let mut recent = changes.iter().rev().take(RECENT_CHANGES);
            let start = match recent.position(is_older) {
                Some(newer) => changes.len() - newer,
                None => changes.partition_point(is_older),
            };
            changes.range(start..)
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

    /// Removes the oldest change if it is not newer than `revision`.
    pub(crate) fn pop_compacted(&mut self, revision: Revision) -> Option<Change> {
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

    /// Removes the oldest chunk if none of its changes is newer than `revision`.
    pub(crate) fn pop_compacted_chunk(&mut self, revision: Revision) -> Option<Chunk> {
        let chunk = self.chunks.pop_front_if(|chunk| chunk.last <= revision)?;
        self.bytes -= chunk.bytes;
        Some(chunk)
    }

    /// Returns the revision of the oldest retained change.
    pub(crate) fn oldest(&self) -> Option<Revision> {
        Some(self.chunks.front()?.changes.front()?.revision())
    }

    /// Returns the revision that splits the history in half by size.
    pub(crate) fn midpoint(&self) -> Option<Revision> {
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
    fn lookup_by_revision_and_position_works_across_chunks_and_pruning() {
        let mut h = History::default();
        extend(&mut h, (0..5000).map(|i| i / 2)); // two changes per revision
        assert_eq!(since(&h, 0).len(), 5000);
        assert_eq!(since(&h, 512)[..3], [512, 512, 513]);
        assert_eq!(since(&h, 2500), [0; 0]);
        while h.pop_compacted_chunk(Revision(700)).is_some() {}
        while h.pop_compacted(Revision(700)).is_some() {}
        assert_eq!(since(&h, 0)[..3], [701, 701, 702]);
        let found = [1402, 1403, 5000, 5001].map(|at| h.get(at).map(|c| c.revision().0));
        assert_eq!(found, [None, Some(701), Some(2499), None]);
        assert_eq!(
            h.bytes(),
            h.since(Revision(0)).map(Change::size).sum::<u64>()
        );
    }

    #[test]
    fn midpoint_is_found_within_a_chunk() {
        for length in [2, 6, 14, 100] {
            let mut h = History::default();
            extend(&mut h, 1..=length);
            assert_eq!(h.midpoint(), Some(Revision(length / 2)));
        }
    }

    #[test]
    fn clone_is_unaffected_by_later_changes() {
        let mut h = History::default();
        extend(&mut h, 0..3);
        let before = h.clone();
        extend(&mut h, 3..4);
        h.pop_compacted(Revision(0));
        assert_eq!(since(&before, 0), [0, 1, 2]);
        assert_eq!(since(&h, 0), [1, 2, 3]);
    }
}
