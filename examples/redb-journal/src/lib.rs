//! A durable store over a database of one's own.
//!
//! The database keeps a list of records: that is a [`Journal`]. [`journal::open`](luthier_store::journal::open) adds revisions,
//! transactions, watches and leases, and the API server runs on the result. `tests/contract.rs` opens one and tries the whole
//! contract of a store on it.

use async_trait::async_trait;
use bytes::Bytes;
use luthier_env::Env;
use luthier_store::{Error, ErrorKind, Result, journal::Journal};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use std::{path::Path, sync::Arc};

/// The records by their position.
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// A [`Journal`] in one table of a redb database. Each change is one transaction, which is durable when it is committed.
#[derive(Debug)]
pub struct RedbJournal {
    env: Env,
    database: Arc<Database>,
}

impl RedbJournal {
    /// Opens the database in `file`, or makes one.
    ///
    /// # Errors
    /// `InUse` if it is open already, `Corrupt` if it is damaged, otherwise `Unavailable`.
    pub fn open(env: &Env, file: &Path) -> Result<Self> {
        let database = Database::create(file)
            .map_err(|e| failed(e).with_subject(file.display().to_string()))?;
        Ok(Self {
            env: env.clone(),
            database: Arc::new(database),
        })
    }

    /// Commits on a thread that may wait for the disk.
    async fn write(&self, records: Vec<Bytes>, replace: bool) -> Result<()> {
        let database = self.database.clone();
        let commit = move || -> Result<(), redb::Error> {
            let transaction = database.begin_write()?;
            if replace {
                transaction.delete_table(RECORDS)?;
            }
            let mut table = transaction.open_table(RECORDS)?;
            let next = table.last()?.map_or(0, |(last, _)| last.value() + 1);
            for (position, record) in (next..).zip(&records) {
                table.insert(position, &record[..])?;
            }
            drop(table);
            Ok(transaction.commit()?)
        };
        let lost = |e| Error::new(ErrorKind::Indeterminate, "commit").with_source(e);
        self.env
            .blocking(commit)
            .await
            .map_err(lost)?
            .map_err(failed)
    }
}

#[async_trait]
impl Journal for RedbJournal {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        let transaction = self.database.begin_read().map_err(failed)?;
        let table = match transaction.open_table(RECORDS) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(()),
            table => table.map_err(failed)?,
        };
        for row in table.iter().map_err(failed)? {
            let (_, record) = row.map_err(failed)?;
            each(Bytes::copy_from_slice(record.value()))?;
        }
        Ok(())
    }

    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        self.write(records.to_vec(), false).await
    }

    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        self.write(records.collect(), true).await
    }
}

fn failed(error: impl Into<redb::Error>) -> Error {
    let error = error.into();
    let kind = match error {
        redb::Error::DatabaseAlreadyOpen => ErrorKind::InUse,
        redb::Error::Corrupted(_) => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    };
    Error::new(kind, "use the journal").with_source(error)
}
