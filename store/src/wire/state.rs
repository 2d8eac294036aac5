//! A whole state in pieces: for checkpoints, backups, and members that fell behind.

use super::{Grant, damaged, unknown};
use crate::{
    BackupStream, Delete, Error, ErrorKind, KeyRange, KeyValue, LeaseId, Result, Revision, State,
    history::Change,
    record::{Meta, Record},
    state::{Granted, compaction::bare_deletion},
};
use bytes::Bytes;
use luthier_env::Env;
use prost::Message;

/// Keys and values in one piece of a saved state, about, in bytes.
const PIECE: usize = 256 << 10;

impl State {
    /// The whole state as it is now, history included, in pieces of some 256 KiB, or larger where a value is. Each is made when it
    /// is asked for. The same commands give the same pieces, whatever was pruned.
    pub fn save(&self) -> impl Iterator<Item = Bytes> + Send + use<> {
        let state = self.clone();
        let head = std::iter::once_with(move || Piece {
            head: Some(state.head()),
            kvs: vec![],
        });
        let mut entries = self.entries().peekable();
        let pieces = std::iter::from_fn(move || {
            entries.peek()?;
            let (mut size, mut kvs) = (0, vec![]);
            while size < PIECE
                && let Some(kv) = entries.next()
            {
                size += kv.key.len() + kv.value.len() + 32;
                kvs.push(Kv::from(kv));
            }
            Some(Piece { head: None, kvs })
        });
        head.chain(pieces).map(|p| p.encode_to_vec().into())
    }

    /// The pieces of [`save`](Self::save), made in the [background](Env::background) as they are read.
    pub fn stream(&self, env: &Env) -> BackupStream {
        let next = |(env, mut pieces): (Env, Box<dyn Iterator<Item = Bytes> + Send>)| async move {
            let made = env.background(move || (pieces.next(), pieces)).await;
            let (piece, pieces) =
                made.map_err(|e| Error::new(ErrorKind::Unavailable, "save").with_source(e))?;
            Ok(piece.map(|piece| (piece, (env, pieces))))
        };
        Box::pin(futures::stream::try_unfold(
            (env.clone(), Box::new(self.save()) as Box<_>),
            next,
        ))
    }

    /// The state whose [`save`](Self::save) gave these pieces.
    ///
    /// # Errors
    /// [`Corrupt`](crate::ErrorKind::Corrupt), or the first error among the pieces.
    pub fn load(pieces: impl IntoIterator<Item = Result<Bytes>>) -> Result<Self> {
        let mut loader = Loader::default();
        pieces
            .into_iter()
            .try_for_each(|piece| loader.add(piece?))?;
        loader.finish()
    }

    fn head(&self) -> Head {
        // The keys as of the compaction are those of now, less the creations and with the deletions since. Each change is one more.
        let changes = self.versions.history().since(self.compacted.next());
        let more = changes.map(|change| match change {
            Change::Put(..) => change.ended().len(),
            deletion => 2 * deletion.ended().len(),
        });
        let grant = |(id, lease): (&LeaseId, &Granted)| Grant {
            id: id.0,
            seconds: lease.seconds,
            renewed: lease.renewed,
        };
        let touch = |change: &Change| Touch {
            key: Bytes::copy_from_slice(change.keys().0),
            put: matches!(change, Change::Put(..)),
        };
        Head {
            at_compaction: self.at_compaction.as_ref().map(|changes| Touches {
                all: changes.iter().map(touch).collect(),
            }),
            revision: self.revision.0,
            compacted: self.compacted.0,
            leases: self.leases.iter().map(grant).collect(),
            no_space: self.no_space,
            entries: self.versions.live().keys() + more.sum::<usize>() as u64,
        }
    }

    /// What could be read at the compacted revision, then each change since.
    fn entries(&self) -> impl Iterator<Item = KeyValue> + Send + use<> {
        let compacted = self.compacted;
        let old = move |records: &[Record]| -> Vec<_> {
            let old = records.iter().filter(|r| r.modified() <= compacted);
            old.map(Record::to_kv).collect()
        };
        let changes = || {
            let all = self.versions.history().clone().into_changes();
            all.skip_while(move |change| change.revision() <= compacted)
        };
        let told = |change: Change| -> Vec<_> {
            change
                .events(&KeyRange::all(), false)
                .map(|e| e.kv)
                .collect()
        };
        let pages = self.versions.live().clone().into_pages();
        pages
            .flat_map(move |page| old(page.records()))
            .chain(changes().flat_map(move |change| old(change.ended())))
            .chain(changes().flat_map(told))
    }
}

/// [`State::load`], for pieces that come one at a time.
#[derive(Debug, Default)]
pub struct Loader {
    state: State,
    /// The revision and the number of entries that the first piece announced.
    expected: Option<(Revision, u64)>,
    entries: u64,
    at_compaction: Option<Touches>,
}

impl Loader {
    /// Takes the next piece.
    ///
    /// # Errors
    /// [`Corrupt`](crate::ErrorKind::Corrupt)
    pub fn add(&mut self, piece: Bytes) -> Result<()> {
        let piece = Piece::decode(piece).map_err(damaged)?;
        if self.expected.is_none() {
            return self.begin(piece.head.ok_or_else(|| unknown("state"))?);
        }
        piece.kvs.into_iter().try_for_each(|kv| self.restore(kv))
    }

    /// The state.
    ///
    /// # Errors
    /// [`Corrupt`](crate::ErrorKind::Corrupt) if pieces are missing.
    pub fn finish(mut self) -> Result<State> {
        let (revision, entries) = self.expected.ok_or_else(|| unknown("empty state"))?;
        let unchanged = self.state.revision == self.state.compacted;
        if entries != self.entries || !unchanged && self.state.revision != revision {
            return Err(unknown("state, which is not whole"));
        }
        self.state.revision = revision;
        if let Some(Touches { all }) = self.at_compaction {
            let changes = all.into_iter().map(|touch| touch.change_in(&self.state));
            self.state.at_compaction = Some(changes.collect::<Result<_>>()?);
        }
        Ok(self.state)
    }

    fn begin(&mut self, head: Head) -> Result<()> {
        if head.revision > i64::MAX as u64 || head.compacted > head.revision {
            return Err(unknown("revision"));
        }
        if head.leases.iter().any(|g| g.renewed > i64::MAX as u64) {
            return Err(unknown("lease"));
        }
        let granted = |g: &Grant| Granted {
            seconds: g.seconds,
            renewed: g.renewed,
        };
        let leases = head.leases.iter();
        self.state.leases = leases.map(|g| (LeaseId(g.id), granted(g))).collect();
        self.state.compacted = Revision(head.compacted);
        self.state.revision = self.state.compacted;
        self.state.no_space = head.no_space;
        self.at_compaction = head.at_compaction;
        self.expected = Some((Revision(head.revision), head.entries));
        Ok(())
    }

    fn restore(&mut self, kv: Kv) -> Result<()> {
        let (state, at) = (&mut self.state, Revision(kv.modified));
        let old = state.versions.live().get(&kv.key).map(Record::meta);
        // first each key as of the compaction, once; then the changes since, in order
        let fits = if at <= state.compacted {
            state.revision == state.compacted && old.is_none() && kv.version > 0
        } else if kv.version == 0 {
            at >= state.revision && old.is_some() && kv.lease == 0
        } else {
            let next = old.map_or((at.0, 1), |o| (o.created.0, o.version.saturating_add(1)));
            at >= state.revision && (kv.created, kv.version) == next
        };
        if !fits || kv.version > kv.modified {
            return Err(unknown("state, whose history contradicts itself"));
        }
        self.entries += 1;
        if kv.version == 0 {
            state.delete(&Delete::new(kv.key), at);
            return Ok(());
        }
        let meta = Meta {
            modified: at,
            created: Revision(kv.created),
            version: kv.version,
            lease: LeaseId(kv.lease),
        };
        state.move_lease(&kv.key, old.map_or(LeaseId::NONE, |o| o.lease), meta.lease);
        if at <= state.compacted {
            state.versions.put_compacted(&kv.key, &kv.value, meta);
        } else {
            state.versions.put(&kv.key, Some(&kv.value), |_| meta);
            state.revision = at;
        }
        Ok(())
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
    #[prost(message, optional, tag = "6")]
    at_compaction: Option<Touches>,
}

/// The changes of the compacted revision, in their order.
#[derive(Clone, PartialEq, Message)]
struct Touches {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Touch>,
}

#[derive(Clone, PartialEq, Message)]
struct Touch {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// Else it was deleted.
    #[prost(bool, tag = "2")]
    put: bool,
}

impl Touch {
    fn change_in(self, state: &State) -> Result<Change> {
        let (keys, at) = (KeyRange::One(self.key), state.compacted);
        match state.versions.at(&keys, at).next() {
            Some(new) if self.put && new.modified() == at => Ok(Change::Put(new.clone(), None)),
            None if !self.put => Ok(bare_deletion(keys.start(), at)),
            _ => Err(unknown("state, whose history contradicts itself")),
        }
    }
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

impl From<KeyValue> for Kv {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            created: kv.created.0,
            modified: kv.modified.0,
            version: kv.version,
            lease: kv.lease.0,
        }
    }
}
