//! The tables in redb, and the writing of them behind the commits.

use crate::{index::Index, log};
use bytes::Bytes;
use luthier_env::Disk;
use luthier_store::{Error, ErrorKind, KeyValue, Result, Revision};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use std::sync::{Arc, OnceLock, mpsc::Receiver};

const VALUES: TableDefinition<u64, &[u8]> = TableDefinition::new("values");
/// Creation, version and key by revision. Apart from the values, so that a start reads none of those.
const KEYS: TableDefinition<u64, (u64, u64, &[u8])> = TableDefinition::new("keys");
const POSITION: TableDefinition<(), [u64; 3]> = TableDefinition::new("position");

/// How the state stands at the end of a segment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Position {
    pub(crate) segment: u64,
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
}

/// What one segment of the log changed: one transaction of redb.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) end: Position,
    /// In the order of their revisions.
    pub(crate) changes: Vec<KeyValue>,
    pub(crate) garbage: Vec<Revision>,
    pub(crate) flushed: OnceLock<()>,
}

impl Batch {
    pub(crate) fn after(mut end: Position) -> Self {
        end.segment += 1;
        Self {
            end,
            ..Self::default()
        }
    }

    pub(crate) fn value(&self, revision: Revision) -> Option<Bytes> {
        let place = revision.0.checked_sub(self.changes.first()?.modified.0)?;
        Some(self.changes.get(place as usize)?.value.clone())
    }
}

/// Moves full segments of the log into redb. Commits wait while it is too far behind, and fail then if it is gone.
///
/// An error consumes it, so that no later segment is flushed past the one that failed.
#[derive(Debug)]
pub struct Flusher {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) database: Arc<Database>,
    pub(crate) queue: Receiver<Arc<Batch>>,
}

impl Flusher {
    /// Flushes until the state is dropped. It blocks: give it a thread.
    pub fn run(self) -> Result<()> {
        self.queue.iter().try_for_each(|batch| self.flush(&batch))
    }

    /// Flushes what waits now.
    pub fn drain(self) -> Result<Self> {
        self.queue
            .try_iter()
            .try_for_each(|batch| self.flush(&batch))?;
        Ok(self)
    }

    pub(crate) fn flush(&self, batch: &Batch) -> Result<()> {
        write(&self.database, batch).map_err(failed)?;
        batch.flushed.get_or_init(|| ());
        log::remove(&*self.disk, batch.end.segment)
    }
}

fn write(database: &Database, batch: &Batch) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true); // or a start after a crash reads the whole file
    let mut keys = transaction.open_table(KEYS)?;
    let mut values = transaction.open_table(VALUES)?;
    for kv in &batch.changes {
        keys.insert(kv.modified.0, (kv.created.0, kv.version, &kv.key[..]))?;
        values.insert(kv.modified.0, &kv.value[..])?;
    }
    for revision in &batch.garbage {
        keys.remove(revision.0)?;
        values.remove(revision.0)?;
    }
    drop((keys, values));
    let end = [
        batch.end.segment,
        batch.end.revision.0,
        batch.end.compacted.0,
    ];
    transaction.open_table(POSITION)?.insert((), end)?;
    Ok(transaction.commit()?)
}

/// Rebuilds the index. A new database stands at revision 1.
pub(crate) fn load(database: &Database) -> Result<(Index, Position), redb::Error> {
    let transaction = database.begin_write()?; // in which a missing table is an empty one
    let mut index = Index::default();
    for row in transaction.open_table(KEYS)?.iter()? {
        let (modified, entry) = row?;
        let (created, version, key) = entry.value();
        let kv = KeyValue::new(key.to_vec(), "", Revision(modified.value()));
        index.insert(&kv.with_history(Revision(created), version));
    }
    let stored = transaction
        .open_table(POSITION)?
        .get(())?
        .map(|p| p.value());
    let [segment, revision, compacted] = stored.unwrap_or([0, 1, 0]);
    let (revision, compacted) = (Revision(revision), Revision(compacted));
    Ok((
        index,
        Position {
            segment,
            revision,
            compacted,
        },
    ))
}

/// Fills in the values.
pub(crate) fn read(database: &Database, kvs: Vec<&mut KeyValue>) -> Result<(), redb::Error> {
    if kvs.is_empty() {
        return Ok(());
    }
    let values = database.begin_read()?.open_table(VALUES)?;
    for kv in kvs {
        let missing = || redb::Error::Corrupted(format!("no value at revision {}", kv.modified));
        let value = values.get(kv.modified.0)?.ok_or_else(missing)?;
        kv.value = Bytes::copy_from_slice(value.value());
    }
    Ok(())
}

pub(crate) fn failed(error: redb::Error) -> Error {
    let kind = match error {
        redb::Error::Corrupted(_) => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, "use the database").with_source(error)
}
