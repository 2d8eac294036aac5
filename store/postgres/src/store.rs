//! The store, and the ways to fill and to read one without serving it.

use crate::{
    PostgresOptions, checkpoint,
    connection::Connection,
    replica::{Batch, Replica},
    schema::{self, Origin},
    sequencer::SharedJournal,
};
use async_trait::async_trait;
use bytes::Bytes;
use luthier_env::{Env, Rng};
use luthier_store::{
    Backup, Error, ErrorKind, Leases, LocalStore, Quota, RangeRequest, RangeResponse, Result,
    Revision, SkippedRevisions, State, Store, StoreStatus, Txn, TxnResponse, WatchRequest,
    WatchStream,
};
use std::sync::Arc;

/// A [`Store`] in PostgreSQL, which any number of servers can use at once.
///
/// It holds the whole state in memory, and has [`Leases`], a [`Quota`] and a [`Backup`]. It connects
/// again by itself, and requests wait for that for up to 15 s. Dropping it closes its connections.
/// The [crate's page](crate) has its guarantees.
#[derive(Debug)]
pub struct PostgresStore(LocalStore<SharedJournal>);

impl PostgresStore {
    /// Opens the store in the database, and creates its schema and tables if they are absent.
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](ErrorKind::Unavailable) if no host accepts writes, or the database rejects
    ///   the login or a statement.
    /// - [`Invalid`](ErrorKind::Invalid) if the schema has other tables, or `env` is simulated.
    /// - [`Unsupported`](ErrorKind::Unsupported) if a newer release wrote the tables. Also if the
    ///   store would be created beside the table of kine, and the URL names no schema.
    /// - [`Corrupt`](ErrorKind::Corrupt) if rows are missing or damaged.
    ///
    /// The database's reason is the error's source, so print it with
    /// [`error_chain`](luthier_env::error_chain).
    pub async fn connect(env: &Env, options: PostgresOptions) -> Result<Self> {
        let mut connection = open(env, &options).await?;
        let mut ids = random_ids(env);
        let store = loop {
            if let Some(store) = schema::find(&mut connection).await? {
                break store;
            }
            // If another server is first, the next round finds its store.
            schema::create(env, &mut connection, &State::new(), Origin::New, &mut ids).await?;
        };
        let mut replica = Replica::load(env, &mut connection, store).await?;

        // An empty entry shows that this server can write, and makes a due skip before it serves.
        replica.batch = Some(Batch {
            id: ids.next_u64().cast_signed(),
            commands: Bytes::new(),
            replies: Vec::new(),
        });
        replica.advance(&mut connection).await?;

        let machine = replica.machine.clone();
        let journal = SharedJournal::start(env, connection, replica, ids);
        let store = LocalStore::with(env, machine, journal, options.limits);
        Ok(Self(store))
    }

    /// Returns the current state of the store in the database, and changes nothing there.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect), and [`Invalid`](ErrorKind::Invalid) if there is no store.
    pub async fn read(env: &Env, options: &PostgresOptions) -> Result<State> {
        let mut connection = open(env, options).await?;
        let Some(store) = schema::find(&mut connection).await? else {
            let target = &connection.target;
            let cause = format!("the schema {} has no store", target.schema);
            return Err(target.error(ErrorKind::Invalid, "read", cause));
        };
        let replica = Replica::load(env, &mut connection, store).await?;
        Ok(replica.machine.state())
    }

    /// Creates a store with `state` in the database, wholly or not at all. Its first write gets a
    /// revision that the source of `state` has not used.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect), and [`Invalid`](ErrorKind::Invalid) if there is a store.
    pub async fn restore(env: &Env, options: &PostgresOptions, state: &State) -> Result<()> {
        let mut connection = open(env, options).await?;
        connection.set_timeout(checkpoint::STATEMENT_TIMEOUT);
        let mut ids = random_ids(env);
        let created = schema::create(env, &mut connection, state, Origin::Restored, &mut ids);
        if created.await?.is_some() {
            return Ok(());
        }

        let target = &connection.target;
        let cause = format!(
            "the schema {0} has a store already. Name a new schema with the URL's parameter \
             `schema`, or stop its servers and run DROP SCHEMA {0} CASCADE",
            target.schema
        );
        Err(target.error(ErrorKind::Invalid, "restore to", cause))
    }
}

async fn open(env: &Env, options: &PostgresOptions) -> Result<Connection> {
    let target = Arc::new(options.target()?);
    if env.is_simulated() {
        // Two runs with one seed would draw the same IDs, and take each other's entries for theirs.
        let cause = "a real database needs `Env::real()`";
        return Err(target.error(ErrorKind::Invalid, "connect to", cause));
    }
    Connection::open(env, &target).await
}

fn random_ids(env: &Env) -> Rng {
    let mut seed = [0; 8];
    env.secret("postgres store", &mut seed);
    Rng::new(u64::from_le_bytes(seed))
}

#[async_trait]
impl Store for PostgresStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.0.range(request).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.0.txn(txn).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.0.watch(request).await
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.0.compact(revision).await
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.0.status().await
    }

    async fn progress(&self) -> Result<()> {
        self.0.progress().await
    }

    async fn failed(&self) -> Error {
        self.0.failed().await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.0.leases()
    }

    fn quota(&self) -> Option<&dyn Quota> {
        self.0.quota()
    }

    fn backup(&self) -> Option<&dyn Backup> {
        self.0.backup()
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn skipped_revisions(&self) -> SkippedRevisions {
        self.0.skipped_revisions()
    }
}
