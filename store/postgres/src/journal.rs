//! The entries of the journal, and the statements that append and read them.

use crate::connection::{Connection, bytes, number};
use bytes::Bytes;
use luthier_env::WallTime;
use luthier_store::{Command, Error, ErrorKind, Result};
use prost::Message;
use tokio_postgres::Row;

/// The size from which no further command joins an entry, and no further entry a response.
pub(crate) const TARGET_BATCH_BYTES: usize = 1 << 20;
/// The size of a row without its commands, as `schema.sql` counts it.
pub(crate) const ROW_OVERHEAD_BYTES: u64 = 100;

/// The place of an entry. Its random ID tells it from what another history has at that position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) position: i64,
    pub(crate) id: i64,
}

pub(crate) struct Entry {
    pub(crate) at: Cursor,
    /// The database's time, if revisions are skipped before this entry.
    pub(crate) skipped_at: Option<WallTime>,
    pub(crate) commands: Bytes,
}

/// The journal after a cursor.
pub(crate) enum Following {
    Entries {
        entries: Vec<Entry>,
        /// The journal's last position, which `entries` may not reach.
        newest: i64,
        has_standbys: bool,
    },
    /// The cursor's entry was deleted after a checkpoint.
    Trimmed,
    /// The journal ends before the cursor, or has another entry there.
    Lost,
}

#[derive(Message)]
struct Commands {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    encoded: Vec<Bytes>,
}

pub(crate) fn encode(encoded: Vec<Bytes>) -> Bytes {
    Commands { encoded }.encode_to_vec().into()
}

pub(crate) fn decode(commands: Bytes) -> Result<Vec<Command>> {
    let commands = Commands::decode(commands);
    let commands = commands.map_err(|e| Error::new(ErrorKind::Corrupt, "decode").with_source(e))?;
    commands.encoded.into_iter().map(Command::decode).collect()
}

/// Appends an entry at the journal's end. Returns `None` if it was appended before, or if the entry
/// at `last` is gone.
pub(crate) async fn append(
    connection: &mut Connection,
    last: Cursor,
    id: i64,
    commands: &Bytes,
) -> Result<Option<Entry>> {
    let payload = &commands[..];
    let values = [
        number(&last.position),
        number(&last.id),
        number(&id),
        bytes(&payload),
    ];
    let sql = "SELECT * FROM @.append($1, $2, $3, $4)";
    let rows = connection.query(sql, &values).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };

    let position = connection.get(row, "pos")?;
    Ok(Some(Entry {
        at: Cursor { position, id },
        skipped_at: skipped_at(connection, row)?,
        commands: commands.clone(),
    }))
}

pub(crate) async fn read(connection: &mut Connection, last: Cursor) -> Result<Following> {
    let max_bytes = TARGET_BATCH_BYTES as i64;
    let values = [number(&last.position), number(&max_bytes)];
    let sql = "SELECT * FROM @.entries($1, $2)";
    let rows = connection.query(sql, &values).await?;
    let Some((first, later)) = rows.split_first() else {
        return Ok(Following::Lost);
    };

    let start = entry(connection, first)?.at;
    if start.position > last.position {
        return Ok(Following::Trimmed);
    }
    if start != last {
        return Ok(Following::Lost);
    }
    let entries = later.iter().map(|row| entry(connection, row));
    Ok(Following::Entries {
        entries: entries.collect::<Result<_>>()?,
        newest: connection.get(first, "newest")?,
        has_standbys: connection.get(first, "has_standbys")?,
    })
}

/// Waits until the synchronous standbys have the entry at `last`, and with it all earlier ones.
pub(crate) async fn confirm(connection: &mut Connection, last: Cursor) -> Result<()> {
    let values = [number(&last.position), number(&last.id)];
    let sql = "SELECT WHERE @.confirm($1, $2)";
    if connection.query(sql, &values).await?.is_empty() {
        return Err(connection.unavailable("an entry has vanished since it was read"));
    }
    Ok(())
}

/// Makes the next entry skip revisions, after a loss that the database itself could not see.
pub(crate) async fn end_incarnation(connection: &mut Connection) -> Result<()> {
    let sql = "SELECT @.begin_write(); UPDATE @.store SET format = format";
    connection.run(sql).await
}

fn entry(connection: &Connection, row: &Row) -> Result<Entry> {
    Ok(Entry {
        at: Cursor {
            position: connection.get(row, "pos")?,
            id: connection.get(row, "id")?,
        },
        skipped_at: skipped_at(connection, row)?,
        commands: Bytes::copy_from_slice(connection.get(row, "commands")?),
    })
}

fn skipped_at(connection: &Connection, row: &Row) -> Result<Option<WallTime>> {
    let micros: Option<i64> = connection.get(row, "skipped_at")?;
    Ok(micros.map(|micros| WallTime(micros.max(0).cast_unsigned().saturating_mul(1000))))
}
