//! A whole state in pieces: for checkpoints, backups, and members that fell behind.

use super::{Grant, damaged, unknown};
use crate::{KeyValue, LeaseId, Result, Revision, State};
use bytes::Bytes;
use prost::Message;

/// Keys and values in one piece of a saved state, about, in bytes.
const PIECE: usize = 256 << 10;

impl State {
    /// The whole state, history included, in pieces of some 256 KiB (one key with a larger value is one piece).
    pub fn save(&self) -> impl Iterator<Item = Bytes> + Send + '_ {
        let head = Head {
            revision: self.view.revision.0,
            compacted: self.view.compacted.0,
            leases: self
                .leases
                .iter()
                .map(|(id, (seconds, renewed))| Grant {
                    id: id.0,
                    seconds: *seconds,
                    renewed: *renewed,
                })
                .collect(),
            no_space: self.no_space,
            entries: self.dump().count() as u64,
        };
        let head = Piece {
            head: Some(head),
            kvs: vec![],
        };
        let mut all = self.dump().peekable();
        let pieces = std::iter::from_fn(move || {
            all.peek()?;
            let (mut size, mut kvs) = (0, vec![]);
            while size < PIECE
                && let Some(kv) = all.next()
            {
                size += kv.key.len() + kv.value.len() + 32;
                kvs.push(Kv::from(&**kv));
            }
            Some(Piece { head: None, kvs })
        });
        std::iter::once(head)
            .chain(pieces)
            .map(|p| p.encode_to_vec().into())
    }

    /// The state whose [`save`](Self::save) gave these pieces.
    ///
    /// # Errors
    /// [`Corrupt`](crate::ErrorKind::Corrupt), or the first error among the pieces.
    pub fn load(pieces: impl IntoIterator<Item = Result<Bytes>>) -> Result<Self> {
        let mut pieces = pieces.into_iter();
        let first = pieces.next().ok_or_else(|| unknown("empty state"))??;
        let head = Piece::decode(first)
            .map_err(damaged)?
            .head
            .ok_or_else(|| unknown("state"))?;
        if head.revision > i64::MAX as u64 || head.compacted > head.revision {
            return Err(unknown("revision"));
        }
        if head.leases.iter().any(|g| g.renewed > i64::MAX as u64) {
            return Err(unknown("lease"));
        }
        let mut state = Self::new();
        state.view.revision = Revision(head.revision);
        state.view.compacted = Revision(head.compacted);
        state.no_space = head.no_space;
        state.leases = head
            .leases
            .iter()
            .map(|g| (LeaseId(g.id), (g.seconds, g.renewed)))
            .collect();
        let (mut entries, mut newest) = (0, head.compacted);
        for piece in pieces {
            for kv in Piece::decode(piece?).map_err(damaged)?.kvs {
                let there = state.view.live.contains_key(&kv.key);
                // first each key as of the compaction, once; then the changes since, in order
                let fits = if kv.modified <= head.compacted {
                    newest == head.compacted && !there && kv.version > 0
                } else {
                    kv.modified >= newest && (kv.version > 0 || there && kv.lease == 0)
                };
                if !fits || kv.version > kv.modified {
                    return Err(unknown("state, whose history contradicts itself"));
                }
                newest = newest.max(kv.modified);
                state.restore(kv.read());
                entries += 1;
            }
        }
        if (state.view.revision.0, entries) != (head.revision, head.entries) {
            return Err(unknown("state, which is not whole"));
        }
        Ok(state)
    }
}

#[derive(Clone, PartialEq, Message)]
struct Piece {
    #[prost(message, optional, tag = "1")]
    head: Option<Head>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<Kv>,
}

#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    compacted: u64,
    #[prost(message, repeated, tag = "3")]
    leases: Vec<Grant>,
    /// How many keys and changes follow.
    #[prost(uint64, tag = "4")]
    entries: u64,
    #[prost(bool, tag = "5")]
    no_space: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Kv {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(uint64, tag = "3")]
    created: u64,
    #[prost(uint64, tag = "4")]
    modified: u64,
    #[prost(uint64, tag = "5")]
    version: u64,
    #[prost(int64, tag = "6")]
    lease: i64,
}

impl From<&KeyValue> for Kv {
    fn from(kv: &KeyValue) -> Self {
        Self {
            key: kv.key.clone(),
            value: kv.value.clone(),
            created: kv.created.0,
            modified: kv.modified.0,
            version: kv.version,
            lease: kv.lease.0,
        }
    }
}

impl Kv {
    fn read(self) -> KeyValue {
        KeyValue {
            // copied, as when first written: a slice would keep the whole piece
            key: Bytes::copy_from_slice(&self.key),
            value: Bytes::copy_from_slice(&self.value),
            created: Revision(self.created),
            modified: Revision(self.modified),
            version: self.version,
            lease: LeaseId(self.lease),
        }
    }
}
