use crate::place::{Change, ProposalId, SnapshotMetadata};
use bytes::Bytes;
use luthier_store::{Error, ErrorKind, Result};
use prost::Message;
use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot},
};
use std::collections::VecDeque;

/// What one record of the log says. These types are ours, as the ones of the raft library cannot be decoded safely.
#[derive(Clone, PartialEq, Message)]
pub struct WalRecord {
    /// Entries, in order. They replace all from the first one's index on.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<LogEntry>,
    /// The newest term this member has seen.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// For whom it voted in that term; 0: for nobody.
    #[prost(uint64, tag = "3")]
    pub vote: u64,
    /// Up to where entries were known to be committed.
    #[prost(uint64, tag = "4")]
    pub commit: u64,
    /// How often this member has started.
    #[prost(uint64, tag = "5")]
    pub life: u64,
}

/// One entry of the raft log.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    /// Its place.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term of the leader that made it.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// What `data` is: 0, a command, empty for the entry with which a leader begins; 1, a change of the members. Other kinds are
    /// a newer version's.
    #[prost(uint32, tag = "3")]
    pub kind: u32,
    /// The command or change.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// Whose proposal it was, as [`ProposalId`] writes it; empty: nobody's.
    #[prost(bytes = "bytes", tag = "5")]
    pub turn: Bytes,
}

pub(crate) const COMMAND: u32 = 0;
pub(crate) const CHANGE: u32 = 1;

impl From<Entry> for LogEntry {
    fn from(e: Entry) -> Self {
        Self {
            index: e.index,
            term: e.term,
            kind: match e.entry_type {
                EntryType::EntryNormal => COMMAND,
                _ => CHANGE,
            },
            data: e.data,
            turn: e.context,
        }
    }
}

impl LogEntry {
    pub(crate) fn check_kind(kind: u32, data: &Bytes) -> Result<()> {
        match kind {
            COMMAND => Ok(()),
            CHANGE => Change::read(data).map(drop),
            _ => Err(Error::new(ErrorKind::Unsupported, "decode")
                .with_subject("an entry that a newer version wrote")),
        }
    }

    /// Checks what came from a disk or a peer.
    pub(crate) fn check(&self) -> Result<()> {
        Self::check_kind(self.kind, &self.data)?;
        let turn = ProposalId::decode(&self.turn).map(drop);
        turn.ok_or_else(|| Error::new(ErrorKind::Corrupt, "decode").with_subject("an entry"))
    }

    /// The raft library's entry. Call it on what was checked.
    pub(crate) fn into_entry(self) -> Entry {
        Entry {
            index: self.index,
            term: self.term,
            entry_type: match self.kind {
                COMMAND => EntryType::EntryNormal,
                _ => EntryType::EntryConfChangeV2,
            },
            data: self.data,
            context: self.turn,
            ..Entry::default()
        }
    }
}

/// The part of the raft log that is in memory: what the raft library reads. The disk has the same, written by whoever drives
/// the [`Node`](crate::Node).
#[derive(Clone, Debug)]
pub(crate) struct Entries {
    pub(crate) hard: HardState,
    /// How often this member has started.
    pub(crate) life: u64,
    /// Where the state stands, and who the members are there.
    pub(crate) applied: (u64, u64),
    pub(crate) members: ConfState,
    /// Index and term of the last entry that is not here any more.
    before: (u64, u64),
    entries: VecDeque<Entry>,
    /// Of their data.
    bytes: usize,
}

/// What an entry takes beside its data, about.
const OVERHEAD: usize = 128;

fn size(e: &Entry) -> usize {
    e.data.len() + OVERHEAD
}

impl Entries {
    /// Nothing after the entry at which `place` stands.
    pub(crate) fn after(place: &SnapshotMetadata) -> Self {
        let hard = HardState {
            term: place.term,
            commit: place.index,
            ..HardState::default()
        };
        Self {
            hard,
            life: 0,
            applied: (place.index, place.term),
            members: place.conf(),
            before: (place.index, place.term),
            entries: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Begins anew after a state that came from the leader.
    pub(crate) fn reset(&mut self, place: &SnapshotMetadata) {
        let (hard, life) = (self.hard.clone(), self.life);
        *self = Self::after(place);
        self.life = life;
        self.hard.term = hard.term;
        self.hard.vote = hard.vote;
    }

    /// Adds what a record of the disk says; `superseded`: a state from the leader took the place of its entries.
    pub(crate) fn restore(&mut self, batch: WalRecord, superseded: bool) -> Result<()> {
        let entries = batch.entries.into_iter().filter(|_| !superseded);
        for entry in entries {
            if entry.index > self.last() + 1 {
                let what = format!(
                    "entries {} to {} are missing",
                    self.last() + 1,
                    entry.index - 1
                );
                return Err(Error::new(ErrorKind::Corrupt, "open").with_subject(what));
            }
            if entry.index > self.before.0 {
                entry.check()?;
                self.append(&[entry.into_entry()]);
            } else {
                // the state has it, but it still overwrites all that earlier records had after it
                self.entries.clear();
                self.bytes = 0;
            }
        }
        if !superseded {
            self.hard.commit = self.hard.commit.max(batch.commit);
        }
        if batch.term >= self.hard.term {
            self.hard.term = batch.term;
            self.hard.vote = batch.vote;
        }
        self.life = self.life.max(batch.life);
        Ok(())
    }

    pub(crate) fn last(&self) -> u64 {
        self.before.0 + self.entries.len() as u64
    }

    pub(crate) fn append(&mut self, new: &[Entry]) {
        if let Some(first) = new.first() {
            // Invariant: entries follow each other without a gap.
            assert!((self.before.0 + 1..=self.last() + 1).contains(&first.index));
            let kept = (first.index - self.before.0 - 1) as usize;
            self.bytes -= self.entries.range(kept..).map(size).sum::<usize>();
            self.entries.truncate(kept);
            self.bytes += new.iter().map(size).sum::<usize>();
            self.entries.extend(new.iter().cloned());
        }
    }

    /// Drops entries up to `index` as long as the rest takes more than `limit` bytes.
    pub(crate) fn forget(&mut self, index: u64, limit: usize) {
        while self.bytes > limit
            && let Some(e) = self.entries.front()
            && e.index <= index
        {
            self.before = (e.index, e.term);
            self.bytes -= size(e);
            self.entries.pop_front();
        }
    }
}

impl Storage for Entries {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.before.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let at = |index: u64| (index - self.before.0 - 1) as usize;
        let mut room = max_size.into().unwrap_or(u64::MAX);
        let mut found = Vec::with_capacity((high - low).min(256) as usize);
        for e in self.entries.range(at(low)..at(high)) {
            let size = e.data.len() as u64 + 32;
            if size > room && !found.is_empty() {
                break; // one at least, however large
            }
            room = room.saturating_sub(size);
            found.push(e.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.before.0 {
            return Ok(self.before.1);
        }
        let at = index
            .checked_sub(self.before.0 + 1)
            .ok_or(StorageError::Compacted)?;
        let entry = self
            .entries
            .get(at as usize)
            .ok_or(StorageError::Unavailable)?;
        Ok(entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Says only where the state stands. The state itself is sent in pieces by whoever drives the node.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let (index, term) = self.applied;
        let metadata = raft::eraftpb::SnapshotMetadata {
            index,
            term,
            conf_state: Some(self.members.clone()).into(),
            ..raft::eraftpb::SnapshotMetadata::default()
        };
        Ok(Snapshot {
            metadata: Some(metadata).into(),
            ..Snapshot::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They would make the log end in an older term than it does, and the member would vote for one that lacks committed entries.
    #[test]
    fn entries_that_were_overwritten_before_a_checkpoint_do_not_come_back() {
        let mut entries = Entries::after(&SnapshotMetadata {
            index: 3,
            term: 3,
            ..SnapshotMetadata::first(1)
        });
        for (term, indexes) in [(2, 2..=5), (3, 2..=3)] {
            let entry = |index| LogEntry {
                index,
                term,
                kind: COMMAND,
                ..LogEntry::default()
            };
            let batch = WalRecord {
                entries: indexes.map(entry).collect(),
                term,
                ..WalRecord::default()
            };
            entries.restore(batch, false).unwrap();
        }
        assert_eq!(entries.last(), 3);
    }
}
