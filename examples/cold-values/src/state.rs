//! Commits, reads and recovery.

use crate::{
    backend::{self, Batch, Flusher, failed},
    index::Index,
    log::{self, Log},
};
use bytes::Bytes;
use luthier_env::Disk;
use luthier_store::{
    Command, Compare, Delete, Error, ErrorKind, Figure, KeyValue, Keys, LeaseId, Op, Put,
    RangeRequest, RangeResponse, Result, Revision,
};
use redb::{Database, StorageBackend};
use std::sync::{
    Arc,
    mpsc::{SyncSender, sync_channel},
};

/// How many full segments may wait for the flusher, beside the one that it writes.
const QUEUE: usize = 2;

/// The bounds on memory for values.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Of redb's cache of pages.
    pub cache_bytes: usize,
    /// A segment is full with the commit that reaches this. The values of four at most are in memory.
    pub segment_bytes: u64,
}

/// A durable map with revisions, whose values need not fit in memory.
#[derive(Debug)]
pub struct ColdState {
    index: Index,
    /// What the segment that is written to has changed so far.
    active: Batch,
    /// Earlier batches, among them all that are not flushed.
    sealed: Vec<Arc<Batch>>,
    queue: SyncSender<Arc<Batch>>,
    /// `None` after a failure.
    log: Option<Log>,
    disk: Arc<dyn Disk>,
    database: Arc<Database>,
    options: Options,
}

/// A command that the index alone can decide.
enum Step<'a> {
    /// Compares, key and value; without a value, a deletion.
    Write(&'a [Compare], &'a Bytes, Option<&'a Bytes>),
    Compact(Revision),
}

impl ColdState {
    /// Recovers from the log on `disk` and the database in `file`. Both may be empty.
    ///
    /// # Errors
    /// `Corrupt` if a segment before the last is damaged or missing.
    pub fn open(
        disk: Arc<dyn Disk>,
        file: impl StorageBackend,
        options: Options,
    ) -> Result<(Self, Flusher)> {
        let database = Database::builder()
            .set_cache_size(options.cache_bytes)
            .create_with_backend(file);
        let database = Arc::new(database.map_err(|e| failed(e.into()))?);
        let (index, flushed) = backend::load(&database).map_err(failed)?;
        let (sender, queue) = sync_channel(QUEUE);
        let mut state = Self {
            index,
            active: Batch::after(flushed),
            sealed: Vec::new(),
            queue: sender,
            log: None,
            disk: disk.clone(),
            database: database.clone(),
            options,
        };
        let flusher = Flusher {
            disk,
            database,
            queue,
        };
        state.replay(&flusher)?;
        Ok((state, flusher))
    }

    /// Makes the commands durable with one fdatasync and applies them in order; the revision after each. As with a group commit
    /// of separate requests, a crash meanwhile may keep only the first of them.
    ///
    /// # Errors
    /// - `Unsupported` unless each is a compaction, or the plain put or deletion of one key under compares of single keys that
    ///   need no value. `Future` for a compaction beyond the revision before this call. Nothing is done then.
    /// - `Indeterminate` or `Unavailable` if the log or the flusher failed. Reads go on; open it again to write.
    pub fn commit(&mut self, commands: &[Command]) -> Result<Vec<Revision>> {
        let steps = commands.iter().map(|command| self.plan(command));
        let steps = steps.collect::<Result<Vec<_>>>()?;
        let stopped = || Error::new(ErrorKind::Unavailable, "commit");
        let mut log = self.log.take().ok_or_else(stopped)?;
        if log.bytes >= self.options.segment_bytes {
            let batch = Arc::new(self.seal());
            self.sealed.push(batch.clone());
            self.queue.send(batch).map_err(|_| stopped())?; // back-pressure
            self.sealed.retain(|batch| batch.flushed.get().is_none());
            log = Log::create(&*self.disk, self.active.end.segment)?;
        }
        log.append(commands)?;
        self.log = Some(log);
        Ok(steps.into_iter().map(|step| self.apply(step)).collect())
    }

    /// Reads keys, and waits for the disk if a value is not in memory.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let (current, oldest) = (self.revision(), self.active.end.compacted);
        let at = match request.at.unwrap_or(current) {
            at if at > current => return Err(Error::new(ErrorKind::Future { current }, "range")),
            at if at < oldest => return Err(Error::new(ErrorKind::Compacted { oldest }, "range")),
            at => at,
        };
        let mut found = self.index.range(&request.keys, at);
        if request.count_only {
            return Ok(RangeResponse::new(current, vec![]).with_count(found.count() as u64, false));
        }
        let limit = if request.limit > 0 {
            request.limit
        } else {
            usize::MAX
        };
        let page = found.by_ref().take(limit);
        let mut kvs: Vec<_> = page.map(|(key, version)| version.of(key)).collect();
        let rest = found
            .take(if request.total { usize::MAX } else { 1 })
            .count();
        if !request.keys_only {
            self.fetch(&mut kvs)?;
        }
        let count = (kvs.len() + rest) as u64;
        Ok(RangeResponse::new(current, kvs).with_count(count, rest > 0))
    }

    /// Forgets at most `limit` compacted values; whether there may be more. They leave redb when the active segment is flushed.
    pub fn prune(&mut self, limit: usize) -> bool {
        let Batch { end, garbage, .. } = &mut self.active;
        (0..limit).all(|_| self.index.prune_one(end.compacted, garbage))
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.active.end.revision
    }

    fn replay(&mut self, flusher: &Flusher) -> Result<()> {
        let segments = log::segments(&*self.disk)?;
        let (first, last) = (self.active.end.segment, segments.last().map_or(0, |n| *n));
        for flushed in segments.into_iter().filter(|n| *n < first) {
            log::remove(&*self.disk, flushed)?;
        }
        for segment in first..=last {
            for command in log::read(&*self.disk, segment, segment == last)? {
                self.apply(self.plan(&command)?);
            }
            flusher.flush(&self.seal())?;
        }
        self.log = Some(Log::create(&*self.disk, self.active.end.segment)?);
        Ok(())
    }

    fn seal(&mut self) -> Batch {
        let next = Batch::after(self.active.end);
        std::mem::replace(&mut self.active, next)
    }

    fn plan<'a>(&self, command: &'a Command) -> Result<Step<'a>> {
        let current = self.revision();
        let refuse = |kind| Err(Error::new(kind, "commit"));
        let indexed =
            |c: &Compare| matches!(c.keys, Keys::One(_)) && !matches!(c.with, Figure::Value(_));
        let plain =
            |p: &Put| p.lease == LeaseId::NONE && !(p.prev || p.ignore_value || p.ignore_lease);
        let txn = match command {
            Command::Compact(to) if *to > current => return refuse(ErrorKind::Future { current }),
            Command::Compact(to) => return Ok(Step::Compact(*to)),
            Command::Txn(txn) if txn.otherwise.is_empty() && txn.when.iter().all(indexed) => txn,
            _ => return refuse(ErrorKind::Unsupported),
        };
        match &txn.then[..] {
            [Op::Put(put)] if plain(put) => Ok(Step::Write(&txn.when, &put.key, Some(&put.value))),
            [
                Op::Delete(Delete {
                    keys: Keys::One(key),
                    prev: false,
                    ..
                }),
            ] => Ok(Step::Write(&txn.when, key, None)),
            _ => refuse(ErrorKind::Unsupported),
        }
    }

    fn apply(&mut self, step: Step) -> Revision {
        let holds = |c: &Compare| c.holds(self.index.latest(c.keys.start()).as_ref());
        match step {
            Step::Write(when, key, value) if when.iter().all(holds) => self.write(key, value),
            Step::Write(..) => {}
            Step::Compact(to) => self.active.end.compacted = self.active.end.compacted.max(to),
        }
        self.revision()
    }

    fn write(&mut self, key: &Bytes, value: Option<&Bytes>) {
        let at = self.revision().next();
        let (created, version) = match (self.index.latest(key), value) {
            (None, None) => return,
            (None, Some(_)) => (at, 1),
            (Some(old), Some(_)) => (old.created, old.version + 1),
            (Some(_), None) => (Revision(0), 0),
        };
        let value = value.cloned().unwrap_or_default();
        let kv = KeyValue::new(key.clone(), value, at).with_history(created, version);
        self.index.insert(&kv);
        self.active.changes.push(kv);
        self.active.end.revision = at;
    }

    fn fetch(&self, kvs: &mut [KeyValue]) -> Result<()> {
        let mut cold = Vec::new();
        for kv in kvs {
            let mut batches = self.sealed.iter().map(Arc::as_ref).chain([&self.active]);
            match batches.find_map(|batch| batch.value(kv.modified)) {
                Some(value) => kv.value = value,
                None => cold.push(kv),
            }
        }
        backend::read(&self.database, cold).map_err(failed)
    }
}
