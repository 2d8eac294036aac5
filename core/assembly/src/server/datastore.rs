//! A server's datastore, and the choice saved in its data directory.

use super::{ExternalEtcd, Options, Setting, postgres::ExternalPostgres};
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, explain, write_atomically},
    terms::{
        CLUSTER_INIT, DATASTORE, DATASTORE_MEMORY, DATASTORE_RAFT, JOIN, PASS_DATASTORE,
        PASS_STORE, REMOVE_DATASTORE,
    },
};
use luthier_env::message;
use serde::{Deserialize, Serialize};
use std::{fs, io, path::Path};

#[cfg(feature = "etcd")]
pub(crate) use super::etcd::connection::{credentials, read};

/// The file in the data directory that holds the [`Choice`].
const FILE: &str = "datastore";

/// The built-in storage backends of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Datastore {
    /// A Raft log in the data directory, which further servers can replicate.
    Raft,
    /// Memory. The state is lost when the server stops.
    Memory,
    /// An external etcd.
    #[cfg(feature = "etcd")]
    Etcd(ExternalEtcd),
    /// Tables in PostgreSQL, which further servers can share. The data directory records the URL
    /// without its password.
    #[cfg(feature = "postgres")]
    Postgres(luthier_store_postgres::PostgresOptions),
}

impl Datastore {
    /// Returns whether the state outlasts the server in another program.
    pub(crate) fn is_external(&self) -> bool {
        !matches!(self, Self::Raft | Self::Memory)
    }
}

/// The storage backend of a server, as it is saved.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(crate) enum Choice {
    Memory,
    Raft,
    Etcd(ExternalEtcd),
    Postgres(ExternalPostgres),
    /// The embedder's own store.
    Custom,
}

impl Choice {
    /// Returns the choice saved in the data directory `dir`, if any.
    pub(crate) fn recorded(dir: &Path) -> Result<Option<Self>, Error> {
        let file = dir.join(FILE);
        match fs::read(&file) {
            Ok(_) if !DataDir::has_own(dir, FILE) => Ok(None),
            Ok(json) => serde_json::from_slice(&json).map_err(|e| {
                let file = file.display();
                let text = format!(
                    "{file} is corrupt or was written by a newer release: {e}. To recover, remove \
                     {file}, and name an external datastore again at the next start"
                );
                Error::message(ErrorKind::DataDir, text)
            }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(explain(&file, &e)),
        }
    }

    /// Returns the datastore that the builder selects, if any.
    pub(crate) fn requested(options: &Options, has_store: bool) -> Result<Option<Self>, Error> {
        Ok(match &options.datastore {
            _ if has_store => Some(Self::Custom),
            #[cfg(feature = "etcd")]
            Some(Datastore::Etcd(etcd)) => Some(Self::Etcd(etcd.checked()?)),
            #[cfg(feature = "postgres")]
            Some(Datastore::Postgres(options)) => {
                Some(Self::Postgres(ExternalPostgres::new(options.clone())))
            }
            Some(Datastore::Memory) => Some(Self::Memory),
            Some(Datastore::Raft) => Some(Self::Raft),
            None => (options.join.is_some() || options.cluster_init).then_some(Self::Raft),
        })
    }

    /// Returns the `requested` datastore, or else the saved one. Rejects a choice that would
    /// abandon the cluster's state.
    pub(crate) fn of(
        requested: Option<Self>,
        options: &Options,
        data: &DataDir,
    ) -> Result<Self, Error> {
        if options.changes.contains(&Setting::Datastore) {
            return Ok(requested.unwrap_or(Self::Raft));
        }
        let remove = match &requested {
            Some(Self::Custom) => REMOVE_DATASTORE.with("`with_store`"),
            Some(Self::Etcd(_) | Self::Postgres(_)) => REMOVE_DATASTORE.with(DATASTORE),
            Some(Self::Memory) => REMOVE_DATASTORE.with(DATASTORE_MEMORY),
            _ if options.datastore.is_some() => REMOVE_DATASTORE.with(DATASTORE_RAFT),
            _ if options.join.is_some() => REMOVE_DATASTORE.with(JOIN),
            _ => REMOVE_DATASTORE.with(CLUSTER_INIT),
        };
        let refuse = |old: &str| {
            Err(Error::conflict(
                Setting::Datastore,
                message!(
                    "this server keeps its state in {old}, but {remove}; or to switch \
                     without copying any data, {}",
                    Setting::Datastore.how_to_change()
                ),
            ))
        };
        match (Self::recorded(data.path())?, requested) {
            (Some(old), None) if old.is_external() => Ok(old),
            // Endpoints may change; `Remembered` and the keys verify the cluster's identity.
            (Some(Self::Etcd(_)), Some(new @ Self::Etcd(_)))
            | (Some(Self::Postgres(_)), Some(new @ Self::Postgres(_))) => Ok(new),
            (Some(Self::Etcd(old)), Some(_)) => refuse(&old.to_string()),
            (Some(Self::Postgres(old)), Some(_)) => refuse(&old.to_string()),
            (Some(Self::Custom), Some(Self::Custom)) => Ok(Self::Custom),
            (Some(Self::Custom), _) => Err(Error::conflict(
                Setting::Datastore,
                message!(
                    "this server keeps its state in a store of the program that embeds it: \
                     {PASS_STORE}; or to switch without copying any data, {}",
                    Setting::Datastore.how_to_change()
                ),
            )),
            (Some(Self::Raft), Some(Self::Memory | Self::Etcd(_)))
            | (Some(Self::Raft) | None, Some(Self::Postgres(_) | Self::Custom))
                if data.has_store() =>
            {
                refuse(&data.join("store").to_string_lossy())
            }
            // An earlier release ran a server here without opening a local store.
            (None, None)
                if data.join("kubeconfig").exists()
                    && !data.has_store()
                    && !data.join(CLUSTER_ID_FILE).exists() =>
            {
                Err(Error::message(
                    ErrorKind::Settings,
                    message!(
                        "this server previously used another datastore: {PASS_DATASTORE}, or \
                         {DATASTORE_RAFT} to start an empty cluster"
                    ),
                ))
            }
            (_, requested) => Ok(requested.unwrap_or(Self::Raft)),
        }
    }

    /// Returns whether the state is in etcd or in PostgreSQL.
    pub(crate) fn is_external(&self) -> bool {
        matches!(self, Self::Etcd(_) | Self::Postgres(_))
    }

    /// Returns the hosts of an external datastore, and their TCP ports.
    pub(crate) fn addresses(&self) -> Vec<(String, u16)> {
        match self {
            Self::Etcd(etcd) => etcd.addresses(),
            Self::Postgres(database) => database.addresses(),
            Self::Memory | Self::Raft | Self::Custom => Vec::new(),
        }
    }

    /// Saves the choice. Call it once the store holds a cluster.
    pub(crate) fn record(&self, data: &DataDir) -> Result<(), Error> {
        let json = serde_json::to_string(self);
        let json = json.map_err(|e| Error::caused(ErrorKind::DataDir, &e))?;
        write_atomically(&data.join(FILE), &(json + "\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn etcd() -> Option<Choice> {
        Some(Choice::Etcd(ExternalEtcd::new(["http://a:2379"])))
    }

    #[test]
    fn saved_etcd_is_reused_and_other_datastore_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (data, mut options) = (DataDir::open(dir.path()).unwrap(), Options::default());
        let etcd = Choice::of(etcd(), &options, &data).unwrap();
        etcd.record(&data).unwrap();
        assert_eq!(Choice::of(None, &options, &data).unwrap(), etcd);
        for other in [Choice::Raft, Choice::Memory, Choice::Custom] {
            let refusal = Choice::of(Some(other), &options, &data).unwrap_err();
            assert!(refusal.to_string().contains("http://a:2379"), "{refusal}");
        }
        options.changes.push(Setting::Datastore);
        assert_eq!(Choice::of(None, &options, &data).unwrap(), Choice::Raft);
    }

    #[test]
    fn switch_away_from_local_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let choose = |requested| Choice::of(requested, &Options::default(), &data);
        fs::write(data.join("kubeconfig"), "").unwrap();
        assert!(
            choose(None).is_err(),
            "an earlier release used another datastore"
        );
        fs::create_dir(data.join("store")).unwrap();
        fs::write(data.join("store/identity"), "").unwrap();
        assert!(
            choose(etcd()).is_ok(),
            "an earlier release may have used either"
        );
        choose(None).unwrap().record(&data).unwrap();
        for other in [etcd(), Some(Choice::Memory), Some(Choice::Custom)] {
            assert!(choose(other).is_err());
        }
    }
}
