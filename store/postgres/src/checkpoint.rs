//! Checkpoints: copies of the state in the database, after which the journal can be deleted.

use crate::{
    connection::{Connection, bytes, number},
    journal::Cursor,
    options::Target,
};
use futures::TryStreamExt;
use luthier_env::{Env, error_chain};
use luthier_store::{ErrorKind, Loader, Result, State};
use std::{sync::Arc, time::Duration};

/// The journal grows by this much between checkpoints, or by the state's size if that is more. So
/// checkpoints at most double what is written.
const MIN_INTERVAL_BYTES: u64 = 16 << 20;
/// Deleting and vacuuming take time in proportion to the state.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the size of the journal that is due for a checkpoint of a state of `state_bytes`.
pub(crate) fn interval_bytes(state_bytes: u64) -> u64 {
    state_bytes.max(MIN_INTERVAL_BYTES)
}

/// Saves `state`, which follows the entry `at`, unless none is due or another server is at it.
pub(crate) async fn write_if_due(
    env: &Env,
    target: &Arc<Target>,
    id: i64,
    at: Cursor,
    state: State,
) -> Result<()> {
    let connection = &mut Connection::open(env, target).await?;
    let min_bytes = interval_bytes(state.status().bytes).cast_signed();
    let values = [&id, &at.position, &at.id, &min_bytes].map(number);
    let claim = "SELECT WHERE @.begin_checkpoint($1, $2, $3, $4)";
    connection.set_timeout(STATEMENT_TIMEOUT);
    if connection.query(claim, &values).await?.is_empty() {
        return Ok(());
    }

    let count = write_chunks(env, connection, id, &state).await?;
    let finish = "SELECT FROM @.finish_checkpoint($1, $2)";
    connection.query(finish, &[&id, &count].map(number)).await?;

    // Autovacuum comes once a minute at best. Truncating a table would lock it.
    let vacuum = "VACUUM (TRUNCATE false, SKIP_LOCKED) @.journal, @.chunks, @.checkpoints";
    connection.run(vacuum).await
}

/// Inserts the chunks of the checkpoint `id`, and returns their number.
pub(crate) async fn write_chunks(
    env: &Env,
    connection: &mut Connection,
    id: i64,
    state: &State,
) -> Result<i64> {
    // A checkpoint that is not touched counts as abandoned.
    let sql = "WITH touched AS (UPDATE @.checkpoints SET touched_at = now() WHERE id = $1)
               INSERT INTO @.chunks VALUES ($1, $2, $3)";
    let mut chunks = state.stream(env);
    let mut count = 0;
    while let Some(chunk) = chunks.try_next().await? {
        let data = &chunk[..];
        let values = [number(&id), number(&count), bytes(&data)];
        connection.query(sql, &values).await?;
        count += 1;
    }
    Ok(count)
}

/// Loads the complete checkpoint.
pub(crate) async fn load(connection: &mut Connection) -> Result<(Cursor, State)> {
    let (mut id, mut at) = complete(connection).await?;
    loop {
        let error = match load_chunks(connection, id).await {
            Ok(state) => return Ok((at, state)),
            Err(error) if *error.kind() == ErrorKind::Corrupt => error,
            Err(error) => return Err(error),
        };

        // Its chunks are deleted when a newer one replaces it.
        let failed = id;
        (id, at) = complete(connection).await?;
        if id == failed {
            let cause = format!("its checkpoint is damaged: {}", error_chain(&error));
            return Err(connection.target.error(ErrorKind::Corrupt, "open", cause));
        }
    }
}

/// Returns the ID of the complete checkpoint, and the entry that it follows.
async fn complete(connection: &mut Connection) -> Result<(i64, Cursor)> {
    let sql = "SELECT c.id, pos, j.id AS entry FROM @.checkpoints c JOIN @.journal j USING (pos)
               WHERE is_complete";
    let rows = connection.query(sql, &[]).await?;
    let Some(row) = rows.first() else {
        let cause = "its checkpoint or journal is missing: restore all tables from one backup";
        return Err(connection.target.error(ErrorKind::Corrupt, "open", cause));
    };

    let at = Cursor {
        position: connection.get(row, "pos")?,
        id: connection.get(row, "entry")?,
    };
    Ok((connection.get(row, "id")?, at))
}

async fn load_chunks(connection: &mut Connection, id: i64) -> Result<State> {
    let sql = "SELECT data FROM @.chunks WHERE checkpoint_id = $1 AND number = $2";
    let mut loader = Loader::default();
    for index in 0.. {
        let rows = connection.query(sql, &[&id, &index].map(number)).await?;
        let Some(row) = rows.first() else { break };
        loader.add(connection.get::<Vec<u8>>(row, "data")?.into())?;
    }
    loader.finish()
}
