//! The chunked snapshot format of a state, used for checkpoints, backups and lagging members.

use super::{Grant, decode_error, invalid};
use crate::{
    BackupStream, Delete, Error, ErrorKind, KeyRange, KeyValue, LeaseId, Result, Revision,
    SkippedRevisions, State,
    history::Change,
    record::{Meta, Record},
    state::{Gap, LeaseState, compaction::tombstone},
};
use bytes::Bytes;
use luthier_env::Env;
use prost::Message;

/// Approximate size of the keys and values in one chunk.
const TARGET_CHUNK_BYTES: usize = 256 << 10;

impl State {
    /// Serializes the current state, including its history, as a lazy sequence of chunks.
    ///
    /// A chunk is about 256 KiB, or larger if it holds a large value. The same commands produce the
    /// same chunks, regardless of pruning.
    ///
    /// ```
    /// use luthier_store::{Command, Put, State, Txn};
    ///
    /// let mut state = State::new();
    /// state.apply(&Command::Txn(Txn::new().then(Put::new("k", "v"))))?;
    /// assert_eq!(State::load(state.save().map(Ok))?.status(), state.status());
    /// # Ok::<_, luthier_store::Error>(())
    /// ```
    pub fn save(&self) -> impl Iterator<Item = Bytes> + Send + use<> {
        let state = self.clone();
        let header = std::iter::once_with(move || Chunk {
            header: Some(state.header()),
            kvs: vec![],
        });
        let mut entries = self.entries().peekable();
        let chunks = std::iter::from_fn(move || {
            entries.peek()?;
            let mut size = 0;
            let mut kvs = vec![];
            while size < TARGET_CHUNK_BYTES
                && let Some(kv) = entries.next()
            {
                size += kv.key.len() + kv.value.len() + 32;
                kvs.push(Kv::from(kv));
            }
            Some(Chunk { header: None, kvs })
        });
        header.chain(chunks).map(|p| p.encode_to_vec().into())
    }

    /// Streams the chunks of [`save`](Self::save), encoding each in the
    /// [background](Env::background) on demand.
    pub fn stream(&self, env: &Env) -> BackupStream {
        let next = |(env, mut chunks): (Env, Box<dyn Iterator<Item = Bytes> + Send>)| async move {
            let made = env.background(move || (chunks.next(), chunks)).await;
            let (chunk, chunks) =
                made.map_err(|e| Error::new(ErrorKind::Unavailable, "save").with_source(e))?;
            Ok(chunk.map(|chunk| (chunk, (env, chunks))))
        };
        Box::pin(futures::stream::try_unfold(
            (env.clone(), Box::new(self.save()) as Box<_>),
            next,
        ))
    }

    /// Loads a state from the chunks that [`save`](Self::save) produced.
    ///
    /// # Errors
    ///
    /// [`Corrupt`](crate::ErrorKind::Corrupt) if the chunks are invalid, or the first error in
    /// `chunks`.
    pub fn load(chunks: impl IntoIterator<Item = Result<Bytes>>) -> Result<Self> {
        let mut loader = Loader::default();
        chunks
            .into_iter()
            .try_for_each(|chunk| loader.add(chunk?))?;
        loader.finish()
    }

    fn header(&self) -> Header {
        // The keys at the compacted revision are the live keys, minus later creations, plus later
        // deletions. Each later change adds one more entry.
        let changes = self.versions.history().since(self.compacted.next());
        let more = changes.map(|change| match change {
            Change::Put(..) => change.superseded().len(),
            deletion => 2 * deletion.superseded().len(),
        });
        let grant = |(id, lease): (&LeaseId, &LeaseState)| Grant {
            id: id.0,
            seconds: lease.seconds,
            renewed: lease.renewed,
        };
        let compacted_change = |change: &Change| CompactedChange {
            key: Bytes::copy_from_slice(change.keys().0),
            put: matches!(change, Change::Put(..)),
        };
        let gap = |gap: &Gap| SavedGap {
            start: gap.start.0,
            end: gap.end.0,
        };
        let skip = |(start, end): &(Revision, Revision)| SavedGap {
            start: start.0,
            end: end.0,
        };
        let pending_gaps = u64::from(self.pending_gap().is_some());
        Header {
            at_compaction: self.at_compaction.as_ref().map(|changes| CompactedChanges {
                all: changes.iter().map(compacted_change).collect(),
            }),
            revision: self.revision.0,
            compacted: self.compacted.0,
            leases: self.leases.iter().map(grant).collect(),
            no_space: self.no_space,
            entries: self.versions.live().keys() + more.sum::<usize>() as u64 + pending_gaps,
            gaps: self.gaps.iter().map(gap).collect(),
            skipped: self.skipped.ranges().iter().map(skip).collect(),
        }
    }

    /// Returns the keys as of the compacted revision, followed by each later change.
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
        let events_of = |change: Change| -> Vec<_> {
            change
                .events(&KeyRange::all(), false)
                .map(|e| e.kv)
                .collect()
        };
        let pages = self.versions.live().clone().into_pages();
        pages
            .flat_map(move |page| old(page.records()))
            .chain(changes().flat_map(move |change| old(change.superseded())))
            .chain(changes().flat_map(events_of))
    }
}

/// An incremental form of [`State::load`], for chunks that arrive one at a time.
#[derive(Debug, Default)]
pub struct Loader {
    state: State,
    /// The revision and the number of entries from the header chunk.
    expected: Option<(Revision, u64)>,
    entries: u64,
    at_compaction: Option<CompactedChanges>,
}

impl Loader {
    /// Adds the next chunk.
    ///
    /// # Errors
    ///
    /// [`Corrupt`](crate::ErrorKind::Corrupt) if the chunk is invalid.
    pub fn add(&mut self, chunk: Bytes) -> Result<()> {
        let chunk = Chunk::decode(chunk).map_err(decode_error)?;
        if self.expected.is_none() {
            return self.begin(chunk.header.ok_or_else(|| invalid("state"))?);
        }
        chunk.kvs.into_iter().try_for_each(|kv| self.restore(kv))
    }

    /// Returns the loaded state.
    ///
    /// # Errors
    ///
    /// [`Corrupt`](crate::ErrorKind::Corrupt) if chunks are missing.
    pub fn finish(mut self) -> Result<State> {
        let (revision, entries) = self.expected.ok_or_else(|| invalid("empty snapshot"))?;
        let unchanged = self.state.revision == self.state.compacted;
        let is_at_revision = unchanged || self.state.revision == revision;
        self.state.revision = revision;
        let pending_gaps = u64::from(self.state.pending_gap().is_some());
        if entries != self.entries + pending_gaps || !is_at_revision {
            return Err(invalid("truncated snapshot"));
        }
        if let Some(CompactedChanges { all }) = self.at_compaction {
            let changes = all
                .into_iter()
                .map(|compacted_change| compacted_change.change_in(&self.state));
            self.state.at_compaction = Some(changes.collect::<Result<_>>()?);
        }
        Ok(self.state)
    }

    fn begin(&mut self, header: Header) -> Result<()> {
        if header.revision > i64::MAX as u64 || header.compacted > header.revision {
            return Err(invalid("revision"));
        }
        if header.leases.iter().any(|g| g.renewed > i64::MAX as u64) {
            return Err(invalid("lease"));
        }
        for gaps in [&header.gaps, &header.skipped] {
            let bounds = gaps.iter().flat_map(|gap| [gap.start, gap.end]);
            if !bounds.chain([i64::MAX as u64]).is_sorted() {
                return Err(invalid("gap"));
            }
        }
        let skip = |gap: &SavedGap| (Revision(gap.start), Revision(gap.end));
        let skips = Vec::from_iter(header.skipped.iter().map(skip));
        self.state.skipped = SkippedRevisions::from_ranges(&skips);
        let gap = |gap: &SavedGap| Gap {
            start: Revision(gap.start),
            end: Revision(gap.end),
        };
        self.state.gaps = header.gaps.iter().map(gap).collect();
        let granted = |g: &Grant| LeaseState {
            seconds: g.seconds,
            renewed: g.renewed,
        };
        let leases = header.leases.iter();
        self.state.leases = leases.map(|g| (LeaseId(g.id), granted(g))).collect();
        self.state.compacted = Revision(header.compacted);
        self.state.revision = self.state.compacted;
        self.state.no_space = header.no_space;
        self.at_compaction = header.at_compaction;
        self.expected = Some((Revision(header.revision), header.entries));
        Ok(())
    }

    fn restore(&mut self, kv: Kv) -> Result<()> {
        let state = &mut self.state;
        let at = Revision(kv.modified);
        let old = state.versions.live().get(&kv.key).map(Record::meta);
        // Expect each key as of the compacted revision once, then the later changes in order.
        let consistent = if at <= state.compacted {
            state.revision == state.compacted && old.is_none() && kv.version > 0
        } else if kv.version == 0 {
            at >= state.revision && old.is_some() && kv.lease == 0
        } else {
            let next = old.map_or((at.0, 1), |o| (o.created.0, o.version.saturating_add(1)));
            at >= state.revision && (kv.created, kv.version) == next
        };
        if !consistent || kv.version > kv.modified {
            return Err(invalid("snapshot with inconsistent history"));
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
struct Chunk {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<Kv>,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    compacted: u64,
    #[prost(message, repeated, tag = "3")]
    leases: Vec<Grant>,
    /// The number of keys and changes that follow, plus one if the next write is after a gap. A
    /// release without gaps would give that write another revision, and so must reject the state.
    #[prost(uint64, tag = "4")]
    entries: u64,
    #[prost(bool, tag = "5")]
    no_space: bool,
    #[prost(message, optional, tag = "6")]
    at_compaction: Option<CompactedChanges>,
    #[prost(message, repeated, tag = "7")]
    gaps: Vec<SavedGap>,
    #[prost(message, repeated, tag = "8")]
    skipped: Vec<SavedGap>,
}

#[derive(Clone, PartialEq, Message)]
struct SavedGap {
    #[prost(uint64, tag = "1")]
    start: u64,
    #[prost(uint64, tag = "2")]
    end: u64,
}

/// The changes of the compacted revision, in order.
#[derive(Clone, PartialEq, Message)]
struct CompactedChanges {
    #[prost(message, repeated, tag = "1")]
    all: Vec<CompactedChange>,
}

#[derive(Clone, PartialEq, Message)]
struct CompactedChange {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// `true` for a put, `false` for a deletion.
    #[prost(bool, tag = "2")]
    put: bool,
}

impl CompactedChange {
    fn change_in(self, state: &State) -> Result<Change> {
        let keys = KeyRange::One(self.key);
        let at = state.compacted;
        match state.versions.at(&keys, at).next() {
            Some(new) if self.put && new.modified() == at => Ok(Change::Put(new.clone(), None)),
            None if !self.put => Ok(tombstone(keys.start(), at)),
            _ => Err(invalid("snapshot with inconsistent history")),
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
