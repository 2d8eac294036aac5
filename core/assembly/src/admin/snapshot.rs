//! Snapshots of the store, as files.

use super::backup::check_destination;
use crate::{
    DataDir, DataDirSource, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, explain, remove_file, write_atomically},
    machine::node_name::TAKEOVER_FILE,
    remote::guard::{ClusterGuard, POSITION_FILE},
    server::{
        datastore::Choice,
        identity::RESTORED_FILE,
        postgres::ExternalPostgres,
        snapshot_file::{SnapshotFile, corrupt, file_error, list, save},
        snapshots::recorded_dir,
        store::failed,
    },
    terms::{BUMP_REVISION, CHOOSE_DATA_DIR},
};
use luthier_env::{Env, message};
use luthier_macros::compiled_once;
use luthier_store::{KeyRange, RangeRequest, State, StoreStatus};
use luthier_store_etcd::snapshot;
use luthier_store_raft::{Options, RaftStore};
use luthier_store_recovery::Position;
use std::{
    fmt,
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
};
#[cfg(feature = "postgres")]
use {crate::server::snapshot_file, luthier_store_postgres::PostgresOptions};

/// Highest revision after a bump: half of the range of etcd's signed 64-bit revisions.
const MAX_BUMPED_REVISION: u64 = 1 << 62;

/// A verified snapshot of a store, in memory.
///
/// A snapshot has none of the cluster's keys. Without them, Secrets cannot be decrypted and a
/// server does not start. A [`Backup`](super::Backup) has both.
///
/// ```
/// use luthier::{admin::{EtcdMember, Snapshot}, env::Env, store::StoreExt};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// # let temp = tempfile::tempdir()?;
/// # let [old, new, file] = ["old", "new", "backup"].map(|name| temp.path().join(name));
/// let env = Env::real();
/// let member = EtcdMember::builder(env.clone(), &old).listen("http://127.0.0.1:0").start().await?;
/// member.store().create("key", "value").await?;
/// Snapshot::save(&env, &old, &file).await?;
/// member.stop().await;
///
/// let restored = Snapshot::read(&file)?.restore(&env, &new).await?;
/// assert_eq!(restored.status.keys, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Snapshot {
    pub(super) state: State,
    /// Whether the caller has chosen the revision of the restored store.
    is_bumped: bool,
    /// The place of the restored store, unless that is the data directory.
    database: Option<ExternalPostgres>,
}

/// The outcome of [`Snapshot::restore`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The revision and size of the new store.
    pub status: StoreStatus,
    /// The path to which the old cluster's `pki` directory must be copied before a server starts.
    /// `None` if it exists, or if the store has no Kubernetes objects.
    pub missing_keys: Option<PathBuf>,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Snapshot").field(&self.status()).finish()
    }
}

impl Snapshot {
    /// Saves the store in the data directory `dir` to `file`, with mode 0600. The store may be
    /// stopped, or running in any process that has the feature `etcd`.
    ///
    /// # Guarantees
    /// An existing file is replaced only once the new one is synced and verified.
    ///
    /// # Errors
    /// Fails if the server uses an external etcd or its own store, a running store has no quorum,
    /// a stopped one fails its [`check`](crate::admin::check), or the file cannot be written.
    #[compiled_once(Self)]
    pub async fn save(
        env: &Env,
        dir: impl AsRef<Path>,
        file: impl AsRef<Path>,
    ) -> Result<(), Error> {
        check_destination(dir.as_ref(), file.as_ref()).map_err(|e| e.with_op("save"))?;
        let saved = save(env, dir.as_ref(), file.as_ref()).await;
        saved.map_err(|e| e.with_op("save"))
    }

    /// Saves the store in a database to `file`, as [`save`](Self::save) does. It needs no server and
    /// no data directory.
    ///
    /// # Errors
    /// Fails if the database has no store or cannot be read, or the file cannot be written.
    #[cfg(feature = "postgres")]
    #[compiled_once(Self)]
    pub async fn save_from_postgres(
        env: &Env,
        database: PostgresOptions,
        file: impl AsRef<Path>,
    ) -> Result<(), Error> {
        let saved = async {
            let state = ExternalPostgres::new(database).read(env).await?;
            let parts = snapshot_file::parts_of(env, &state);
            snapshot_file::write(env, parts, file.as_ref()).await
        };
        saved.await.map_err(|e| e.with_op("save"))
    }

    /// Makes [`restore`](Self::restore) create the store in a database that has none, instead of on
    /// Raft. The data directory then records that database.
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn with_postgres(mut self, database: PostgresOptions) -> Self {
        self.database = Some(ExternalPostgres::new(database));
        self
    }

    /// Reads and verifies a file that [`save`](Self::save) wrote. Blocks.
    ///
    /// # Errors
    /// Fails if the file is unreadable, truncated or corrupt.
    pub fn read(file: impl AsRef<Path>) -> Result<Self, Error> {
        let file = file.as_ref();
        let opened = File::open(file).map_err(|e| file_error(file, &e).with_op("read"))?;
        let state = State::load(snapshot::read(BufReader::new(opened)));
        let state = state.map_err(|e| corrupt(file, &e).with_op("read"))?;
        Ok(Self::new(state))
    }

    pub(super) fn new(state: State) -> Self {
        Self {
            state,
            is_bumped: false,
            database: None,
        }
    }

    /// Returns the directory for the scheduled snapshots of the server in the data directory `dir`.
    ///
    /// # Errors
    /// Fails if the data directory cannot be read.
    pub fn directory_of(dir: impl AsRef<Path>) -> Result<PathBuf, Error> {
        recorded_dir(dir.as_ref()).map_err(|e| e.with_op("list"))
    }

    /// Lists the snapshots in `directory`, the oldest first. Other files, and snapshots that are
    /// still being written, are left out. A missing directory has none. Blocks.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn list(directory: impl AsRef<Path>) -> Result<Vec<SnapshotFile>, Error> {
        list(directory.as_ref())
    }

    /// Returns the revision and size of the store in the snapshot.
    pub fn status(&self) -> StoreStatus {
        self.state.status()
    }

    /// Advances the revision by `count` and compacts all earlier ones, so that clients of the old
    /// cluster relist. A count of 0 keeps the revision and the history.
    ///
    /// # Errors
    /// Fails if the revision would exceed 2<sup>62</sup>.
    pub fn bump_revision(&mut self, count: u64) -> Result<(), Error> {
        let max = MAX_BUMPED_REVISION.saturating_sub(self.status().revision.0);
        if count > max {
            let message = message!("{BUMP_REVISION} is too large: expected at most {max}");
            let error = Error::message(ErrorKind::Config, message);
            return Err(error.with_op("restore"));
        }
        self.is_bumped = true;
        if count > 0 {
            self.state.skip(count);
        }
        Ok(())
    }

    /// Restores the snapshot into a data directory, as the only member of a new cluster.
    ///
    /// The server that starts there takes over the Node of its name, with its local volumes. Agents
    /// accept its older state, and stop the pods that it lacks.
    ///
    /// The first write to the restored store gets a revision that no client has seen, and a watch
    /// after one that was lost fails as compacted. Until then the store has the snapshot's revision
    /// and history, as in etcd. A store of Kubernetes objects skips ahead at once, unless
    /// [`bump_revision`](Self::bump_revision) was called.
    ///
    /// # Errors
    /// Fails if the directory is in use, has a store already, or cannot be written.
    #[compiled_once]
    pub async fn restore(
        self,
        env: &Env,
        data_dir: impl Into<DataDirSource>,
    ) -> Result<Restored, Error> {
        let data: DataDirSource = data_dir.into();
        let data = check_destination(data.path(), data.path()).and_then(|()| data.open());
        let restored = async { restore(env, self, data?).await };
        restored.await.map_err(|e| e.with_op("restore"))
    }
}

/// Rejects a data directory that has a store, or a foreign file at the path of a server's.
pub(super) fn check_vacant(data: &DataDir) -> Result<(), Error> {
    data.reserve(crate::data_dir::Part::Server)?;
    let store = data.join("store");
    if store.try_exists().map_err(|e| explain(&store, &e))? {
        let store = store.display();
        let message = message!("{store} exists: move it away, or {CHOOSE_DATA_DIR}");
        return Err(Error::message(ErrorKind::DataDir, message));
    }
    Ok(())
}

/// Makes the next server in `data` announce a restore to its clients, and take over its Node.
pub(super) fn mark_restored(data: &DataDir) -> Result<(), Error> {
    write_atomically(&data.join(RESTORED_FILE), "")?;
    write_atomically(&data.join(TAKEOVER_FILE), "")
}

/// Returns whether an earlier server in `data` has served the cluster of `state`.
fn has_served(env: &Env, data: &DataDir, state: &State) -> bool {
    // Earlier releases recorded no position, and a restore removes it.
    let Some(position) = ClusterGuard::saved_in(env, data.path())
        .witness()
        .position()
    else {
        let traces = [CLUSTER_ID_FILE, "kubeconfig"];
        return traces
            .iter()
            .any(|name| DataDir::has_own(data.path(), name));
    };
    cluster_uid(state).as_deref() == Position::parse(&position).map(|seen| seen.cluster)
}

/// Returns the UID of the namespace `default`, by which a position names its cluster.
fn cluster_uid(state: &State) -> Option<String> {
    let key = KeyRange::one("/registry/core/namespaces/default");
    let found = state.range(&RangeRequest::new(key)).ok()?;
    let namespace: serde_json::Value = serde_json::from_slice(&found.kvs.first()?.value).ok()?;
    namespace["metadata"]["uid"].as_str().map(str::to_owned)
}

fn has_key_below(state: &State, prefix: &'static str) -> bool {
    let keys = RangeRequest::new(KeyRange::prefix(prefix)).with_limit(1);
    state.range(&keys).is_ok_and(|found| found.count > 0)
}

async fn restore(env: &Env, saved: Snapshot, data: DataDir) -> Result<Restored, Error> {
    check_vacant(&data)?;
    let mut state = saved.state;
    let seen = ClusterGuard::saved_in(env, data.path())
        .witness()
        .revision();
    if has_key_below(&state, "/registry/") && !saved.is_bumped {
        state.skip_to_unused_revision(env, seen);
    } else {
        state.continue_at_unused_revision(env, seen);
    }

    let [store, keys] = ["store", "pki"].map(|name| data.join(name));
    let has_api_objects = has_key_below(&state, "/registry/core/");
    let status = state.status();
    let has_served = has_served(env, &data, &state);

    let record = |choice: Choice| {
        choice.record(&data)?;
        data.expect_rival(has_served)?;
        remove_file(&data.join(CLUSTER_ID_FILE))?; // the members get a new ID
        remove_file(&data.join(POSITION_FILE))?;
        if has_api_objects {
            mark_restored(&data)?;
        }
        Ok::<_, Error>(())
    };
    if let Some(database) = saved.database {
        database.restore(env, &state).await?;
        record(Choice::Postgres(database))?;
    } else {
        // Restore under another name first: a server would treat a partial store as a new one.
        let staging = data.join("store.luthier.new");
        luthier_fstree::remove(&staging).map_err(|e| explain(&staging, &e))?;
        let restored = RaftStore::restore(env, &staging, Options::default(), state).await;
        restored.map_err(failed(ErrorKind::Store, "restore"))?;

        // From here on, a restore that is interrupted leaves a directory that misses its store.
        record(Choice::Raft)?;
        #[allow(clippy::disallowed_methods, reason = "a directory, which is synced")]
        let moved = fs::rename(&staging, &store).and_then(|()| File::open(data.path())?.sync_all());
        moved.map_err(|e| explain(&store, &e))?;
    }
    Ok(Restored {
        status,
        missing_keys: (has_api_objects && !keys.exists()).then_some(keys),
    })
}
