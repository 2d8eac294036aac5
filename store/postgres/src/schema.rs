//! Finds and creates the tables of a store.

use crate::{
    checkpoint,
    connection::{Connection, number},
};
use luthier_env::{Env, Rng, error_chain};
use luthier_store::{ErrorKind, Result, State};
use std::error::Error;
use tokio_postgres::types::Type;

/// The version of `schema.sql`.
const FORMAT: i32 = 1;
/// The key of the advisory lock under which tables are created: "luthier" in ASCII.
const CREATION_LOCK: i64 = 0x6c_7574_6869_6572;

/// The random number that tells a store from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoreId(i64);

/// The origin of the state with which a store is created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    New,
    /// Another store may have gone on from this state.
    Restored,
}

/// Returns the ID of the store, or `None` if the schema is absent or empty.
pub(crate) async fn find(connection: &mut Connection) -> Result<Option<StoreId>> {
    let target = connection.target.clone();
    let schema = &target.schema;
    let tables = tables(connection).await?;
    if tables.is_empty() {
        return Ok(None);
    }
    if !["journal", "store"]
        .iter()
        .all(|own| tables.contains(&own.to_string()))
    {
        let cause = format!(
            "the schema {schema} has other tables ({}): name an empty or a new one with the URL's \
             parameter `schema`",
            tables[..tables.len().min(3)].join(", ")
        );
        return Err(target.error(ErrorKind::Invalid, "open", cause));
    }

    let rows = connection.query("SELECT * FROM @.store", &[]).await?;
    let [row] = &rows[..] else {
        let cause = format!("{schema}.store must have one row: a restore may be unfinished");
        return Err(connection.unavailable(cause));
    };
    let format: i32 = connection.get(row, "format")?;
    if format != FORMAT {
        let cause = format!(
            "its tables have format {format}, and this release reads format {FORMAT}: run the \
             release that wrote them"
        );
        return Err(target.error(ErrorKind::Unsupported, "open", cause));
    }
    Ok(Some(StoreId(connection.get(row, "id")?)))
}

/// Checks that the schema still holds the store `expected`.
pub(crate) async fn check(connection: &mut Connection, expected: StoreId) -> Result<()> {
    match find(connection).await? {
        Some(found) if found == expected => Ok(()),
        Some(_) => {
            let cause = "its tables were replaced by those of another store while this server ran";
            Err(connection.target.error(ErrorKind::Foreign, "use", cause))
        }
        None => Err(connection.unavailable("the store's tables are gone: restore them")),
    }
}

/// Creates a store with `state` in one transaction, and returns its ID. Returns `None` if the schema
/// has a store already.
pub(crate) async fn create(
    env: &Env,
    connection: &mut Connection,
    state: &State,
    origin: Origin,
    ids: &mut Rng,
) -> Result<Option<StoreId>> {
    // Servers that start together wait here. The timeout frees the lock of one that freezes.
    let begin = format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED;
         SET LOCAL idle_in_transaction_session_timeout = '8s';
         SELECT pg_advisory_xact_lock({CREATION_LOCK})"
    );
    connection.run(&begin).await?;
    if find(connection).await?.is_some() {
        connection.run("ROLLBACK").await?;
        return Ok(None);
    }
    refuse_kine(connection).await?;

    // `IF NOT EXISTS` would need the right to create schemas even if this one exists.
    let exists = "SELECT FROM pg_namespace WHERE nspname = $1";
    let schema = connection.target.schema.clone();
    let found = connection.query(exists, &[(&schema, Type::TEXT)]).await?;
    if found.is_empty()
        && let Err(error) = connection.run("CREATE SCHEMA @").await
    {
        let reason = error.source().map(error_chain).unwrap_or_default();
        return Err(connection.unavailable(format!(
            "{reason}. An administrator can create the schema instead: CREATE SCHEMA {schema} \
                 AUTHORIZATION <user>"
        )));
    }
    connection.run(include_str!("schema.sql")).await?;

    let id = ids.next_u64().cast_signed();
    let incarnation = match origin {
        Origin::New => "@.incarnation()",
        Origin::Restored => "NULL",
    };
    for statement in [
        &format!("INSERT INTO @.store VALUES ({FORMAT}, $1)"),
        &format!("INSERT INTO @.journal VALUES (0, $1, {incarnation}, NULL, '')"),
        "INSERT INTO @.checkpoints (id, pos, is_complete) VALUES ($1, 0, true)",
    ] {
        connection.query(statement, &[number(&id)]).await?;
    }
    checkpoint::write_chunks(env, connection, id, state).await?;

    // The first append makes this commit durable too, but a restore is not followed by one.
    connection.run("SELECT @.begin_write(); COMMIT").await?;
    Ok(Some(StoreId(id)))
}

async fn tables(connection: &mut Connection) -> Result<Vec<String>> {
    let sql = "SELECT relname::text FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname = $1 AND relkind IN ('r', 'p', 'v', 'm', 'f') ORDER BY 1";
    let schema = connection.target.schema.clone();
    let rows = connection.query(sql, &[(&schema, Type::TEXT)]).await?;
    rows.iter()
        .map(|row| connection.get(row, "relname"))
        .collect()
}

/// Someone who brings the URL of k3s expects their cluster, and not an empty one beside it.
async fn refuse_kine(connection: &mut Connection) -> Result<()> {
    if connection.target.is_schema_given {
        return Ok(());
    }
    let sql = "SELECT schemaname::text FROM pg_tables WHERE tablename = 'kine'";
    let rows = connection.query(sql, &[]).await?;
    let Some(row) = rows.first() else {
        return Ok(());
    };

    let cause = format!(
        "the database has kine's table {}.kine, which Luthier neither reads nor changes. Use \
         another database, or add `schema=luthier` to the URL to start an empty store beside it",
        connection.get::<&str>(row, "schemaname")?
    );
    Err(connection
        .target
        .error(ErrorKind::Unsupported, "open", cause))
}
