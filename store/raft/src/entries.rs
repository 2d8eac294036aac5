//! Raft log entries: their WAL encoding, and the in-memory `Storage` for raft-rs.

use crate::metadata::{Change, ProposalId, SnapshotMetadata};
use bytes::Bytes;
use luthier_store::{Error, ErrorKind, Result};
use prost::Message;
use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot},
};
use std::collections::VecDeque;

/// The payload of one WAL record: new log entries and the hard state.
///
/// This crate has its own wire types, because those of raft-rs cannot be decoded safely.
#[derive(Clone, PartialEq, Message)]
pub struct WalRecord {
    /// The new entries, in order. They replace all existing entries from the first one's index on.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<LogEntry>,
    /// The latest term that this member has seen.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The member that it voted for in that term, or 0 for none.
    #[prost(uint64, tag = "3")]
    pub vote: u64,
    /// The highest index known to be committed.
    #[prost(uint64, tag = "4")]
    pub commit: u64,
    /// The incarnation: the number of times that this member has started.
    #[doc(alias = "incarnation")]
    #[prost(uint64, tag = "5")]
    pub life: u64,
}

/// The tag of a field of [`WalRecord`] that only takes up space. Readers skip it as unknown.
const PADDING_TAG: u32 = 15;

impl WalRecord {
    /// Appends `bytes` bytes of padding to an encoded record: none, or between 131 and 16,386.
    pub(crate) fn pad(encoded: &mut Vec<u8>, bytes: usize) {
        // The tag takes one byte, and the length two.
        if let Some(zeros) = bytes.checked_sub(3) {
            prost::encoding::bytes::encode(PADDING_TAG, &vec![0u8; zeros], encoded);
        }
    }
}

/// One entry of the Raft log.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    /// The entry's index in the log.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term of the leader that appended the entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The type of `data`: 0 for a command, or for a new leader's empty entry, and 1 for a
    /// membership change. Other values come from newer versions.
    #[prost(uint32, tag = "3")]
    pub kind: u32,
    /// The encoded command or membership change.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// The encoded [`ProposalId`], or empty if the entry has no proposer.
    #[doc(alias = "proposal_id")]
    #[prost(bytes = "bytes", tag = "5")]
    pub turn: Bytes,
}

pub(crate) const COMMAND_ENTRY: u32 = 0;
pub(crate) const CONF_CHANGE_ENTRY: u32 = 1;

impl From<Entry> for LogEntry {
    fn from(e: Entry) -> Self {
        Self {
            index: e.index,
            term: e.term,
            kind: match e.entry_type {
                EntryType::EntryNormal => COMMAND_ENTRY,
                _ => CONF_CHANGE_ENTRY,
            },
            data: e.data,
            turn: e.context,
        }
    }
}

impl LogEntry {
    pub(crate) fn check_kind(kind: u32, data: &Bytes) -> Result<()> {
        match kind {
            COMMAND_ENTRY => Ok(()),
            CONF_CHANGE_ENTRY => Change::read(data).map(drop),
            _ => Err(Error::new(ErrorKind::Unsupported, "decode")
                .with_subject("a log entry written by a newer version")),
        }
    }

    /// Validates an entry from the disk or from a peer.
    pub(crate) fn check(&self) -> Result<()> {
        Self::check_kind(self.kind, &self.data)?;
        let proposal_id = ProposalId::decode(&self.turn).map(drop);
        proposal_id.ok_or_else(|| {
            Error::new(ErrorKind::Corrupt, "decode").with_subject("the proposal ID of a log entry")
        })
    }

    /// Converts a validated entry to the raft-rs type.
    pub(crate) fn into_entry(self) -> Entry {
        Entry {
            index: self.index,
            term: self.term,
            entry_type: match self.kind {
                COMMAND_ENTRY => EntryType::EntryNormal,
                _ => EntryType::EntryConfChangeV2,
            },
            data: self.data,
            context: self.turn,
            ..Entry::default()
        }
    }
}

/// The in-memory part of the Raft log, which raft-rs reads. The driver of the [`Node`](crate::Node)
/// writes the same entries to the WAL.
#[derive(Clone, Debug)]
pub(crate) struct Entries {
    pub(crate) hard: HardState,
    /// The number of times that this member has started.
    pub(crate) incarnation: u64,
    /// The index and term of the last applied entry. `members` is the configuration at that entry.
    pub(crate) applied: (u64, u64),
    pub(crate) members: ConfState,
    /// The index and term of the last entry that was dropped from memory.
    truncated: (u64, u64),
    entries: VecDeque<Entry>,
    /// The total [`size`] of `entries`.
    bytes: usize,
}

/// Approximate memory use of an entry in addition to its data.
const ENTRY_OVERHEAD_BYTES: usize = 128;

fn size(e: &Entry) -> usize {
    e.data.len() + ENTRY_OVERHEAD_BYTES
}

impl Entries {
    /// Creates an empty log that follows the snapshot `metadata`.
    pub(crate) fn after(metadata: &SnapshotMetadata) -> Self {
        let hard = HardState {
            term: metadata.term,
            commit: metadata.index,
            ..HardState::default()
        };
        Self {
            hard,
            incarnation: 0,
            applied: (metadata.index, metadata.term),
            members: metadata.conf(),
            truncated: (metadata.index, metadata.term),
            entries: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Resets the log after a snapshot from the leader, keeping the term, vote and incarnation.
    pub(crate) fn reset(&mut self, metadata: &SnapshotMetadata) {
        let hard = self.hard.clone();
        let incarnation = self.incarnation;
        *self = Self::after(metadata);
        self.incarnation = incarnation;
        self.hard.term = hard.term;
        self.hard.vote = hard.vote;
    }

    /// Replays a WAL record. If `superseded` is set, a snapshot from the leader has replaced its
    /// entries.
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
            if entry.index > self.truncated.0 {
                entry.check()?;
                self.append(&[entry.into_entry()]);
            } else {
                // The checkpoint covers this entry, but it still truncates the later entries of
                // earlier records.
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
        self.incarnation = self.incarnation.max(batch.life);
        Ok(())
    }

    pub(crate) fn last(&self) -> u64 {
        self.truncated.0 + self.entries.len() as u64
    }

    pub(crate) fn append(&mut self, new: &[Entry]) {
        if let Some(first) = new.first() {
            // Invariant: the log has no gaps.
            assert!((self.truncated.0 + 1..=self.last() + 1).contains(&first.index));
            let kept = (first.index - self.truncated.0 - 1) as usize;
            self.bytes -= self.entries.range(kept..).map(size).sum::<usize>();
            self.entries.truncate(kept);
            self.bytes += new.iter().map(size).sum::<usize>();
            self.entries.extend(new.iter().cloned());
        }
    }

    /// Drops entries up to `index` while the log exceeds `limit` bytes.
    pub(crate) fn compact(&mut self, index: u64, limit: usize) {
        while self.bytes > limit
            && let Some(e) = self.entries.front()
            && e.index <= index
        {
            self.truncated = (e.index, e.term);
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
        if low <= self.truncated.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let at = |index: u64| (index - self.truncated.0 - 1) as usize;
        let mut room = max_size.into().unwrap_or(u64::MAX);
        let mut found = Vec::with_capacity((high - low).min(256) as usize);
        for e in self.entries.range(at(low)..at(high)) {
            let size = e.data.len() as u64 + 32;
            if size > room && !found.is_empty() {
                break; // always return at least one entry
            }
            room = room.saturating_sub(size);
            found.push(e.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.0 {
            return Ok(self.truncated.1);
        }
        let at = index
            .checked_sub(self.truncated.0 + 1)
            .ok_or(StorageError::Compacted)?;
        let entry = self
            .entries
            .get(at as usize)
            .ok_or(StorageError::Unavailable)?;
        Ok(entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the snapshot's metadata. The node's driver sends the data in chunks.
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

    #[test]
    fn padding_has_the_requested_size_and_is_skipped() {
        let record = WalRecord {
            term: 3,
            ..WalRecord::default()
        };
        for bytes in [0, 511, 1533] {
            let mut encoded = record.encode_to_vec();
            WalRecord::pad(&mut encoded, bytes);
            assert_eq!(encoded.len(), record.encoded_len() + bytes);
            assert_eq!(WalRecord::decode(&encoded[..]).unwrap(), record);
        }
    }

    /// Such entries would give the log an older last term, so the member could vote for a candidate
    /// that lacks committed entries.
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
                kind: COMMAND_ENTRY,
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
