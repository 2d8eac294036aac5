//! A server's datastore: the choice saved in its data directory, and the connection to an external
//! etcd.

use crate::{
    Outcome,
    args::{Datastore, Server, StoreKind},
    data_dir::{CLUSTER_ID_FILE, DataDir, explain, write_atomically},
    settings::{self, Setting},
};
use luthier::{
    core::error_chain,
    env::Env,
    pki::{self, Credentials},
    store::Store,
};
use luthier_store_etcd::{ClientOptions, EtcdStore};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The file in the data directory that holds the [`Choice`].
const FILE: &str = "datastore";
const REMEDY: &str = "pass --change-setting datastore";

/// The storage backend of a server.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(crate) enum Choice {
    Memory,
    Raft,
    Etcd(Etcd),
}

/// The connection settings of an external etcd. The user is omitted so that its password is never
/// saved.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Etcd {
    pub(crate) endpoints: Vec<String>,
    cafile: Option<PathBuf>,
    certfile: Option<PathBuf>,
    keyfile: Option<PathBuf>,
}

impl Choice {
    /// Returns the choice saved in the data directory `dir`, if any.
    pub(crate) fn recorded(dir: &Path) -> Outcome<Option<Self>> {
        let file = dir.join(FILE);
        match fs::read(&file) {
            Ok(json) => serde_json::from_slice(&json).map_err(|e| {
                format!(
                    "{} is corrupt or was written by a newer release: {e}",
                    file.display()
                )
            }),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(explain(&file, &e)),
        }
    }

    /// Returns the datastore selected by the flags, or else the saved one. Rejects a choice that
    /// would abandon the cluster's state.
    pub(crate) fn of(args: &Server, data: &DataDir) -> Outcome<Self> {
        let joins = args.clustering.server.is_some();
        let requested = match (Etcd::of(&args.datastore)?, args.store) {
            (Some(etcd), _) => Some(Self::Etcd(etcd)),
            (None, Some(StoreKind::Memory)) => Some(Self::Memory),
            (None, Some(StoreKind::Raft)) => Some(Self::Raft),
            (None, None) => (joins || args.clustering.cluster_init).then_some(Self::Raft),
        };
        if args.change_setting.contains(&Setting::Datastore) {
            return Ok(requested.unwrap_or(Self::Raft));
        }
        let refuse = |old: &str| {
            Err(format!(
                "this server keeps its state in {old}, but the flags select another datastore. \
                 Remove them; or to switch without copying any data, {REMEDY}"
            ))
        };
        match (Self::recorded(&data.join(""))?, requested) {
            (Some(Self::Etcd(old)), None) => Ok(Self::Etcd(old)),
            // Endpoints may change; `check_content` and the keys verify the cluster's identity.
            (Some(Self::Etcd(_)), Some(new @ Self::Etcd(_))) => Ok(new),
            (Some(Self::Etcd(old)), Some(_)) => refuse(&old.to_string()),
            (Some(Self::Raft), Some(Self::Memory | Self::Etcd(_))) if data.has_store() => {
                refuse(&data.join("store").to_string_lossy())
            }
            // An earlier release ran a server here without opening a local store.
            (None, None)
                if data.join("kubeconfig").exists()
                    && !data.has_store()
                    && !data.join(CLUSTER_ID_FILE).exists() =>
            {
                Err("this server previously used another datastore: pass its \
                     --datastore-endpoint, or --store raft to start an empty cluster"
                    .to_owned())
            }
            (_, requested) => Ok(requested.unwrap_or(Self::Raft)),
        }
    }

    /// Rejects an empty etcd if this server previously kept a cluster in etcd.
    pub(crate) async fn check_content(
        &self,
        args: &Server,
        data: &DataDir,
        store: &dyn Store,
    ) -> Outcome {
        if let Self::Etcd(new) = self
            && !args.change_setting.contains(&Setting::Datastore)
            && let Some(Self::Etcd(old)) = Self::recorded(&data.join(""))?
            && !settings::has_cluster(store).await?
        {
            return Err(format!(
                "{new} holds no cluster, but this server previously used {old}. Correct \
                 --datastore-endpoint or restore the etcd; or to start an empty cluster, {REMEDY}"
            ));
        }
        Ok(())
    }

    /// Saves the choice. Call it once the store holds a cluster.
    pub(crate) fn record(&self, data: &DataDir) -> Outcome {
        let json = serde_json::to_string(self).map_err(|e| e.to_string())?;
        write_atomically(&data.join(FILE), &(json + "\n"))
    }
}

impl Etcd {
    fn of(args: &Datastore) -> Outcome<Option<Self>> {
        let absolute = |path: &Option<PathBuf>| {
            let absolute = |path| std::path::absolute(path).map_err(|e| explain(path, &e));
            path.as_deref().map(absolute).transpose()
        };
        let endpoints = args.datastore_endpoint.iter().map(|e| e.trim().to_owned());
        let etcd = Self {
            endpoints: endpoints.collect(),
            cafile: absolute(&args.datastore_cafile)?,
            certfile: absolute(&args.datastore_certfile)?,
            keyfile: absolute(&args.datastore_keyfile)?,
        };
        Ok((!etcd.endpoints.is_empty()).then_some(etcd))
    }
}

impl std::fmt::Display for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the etcd at {}", self.endpoints.join(","))
    }
}

/// Connects to `etcd`, as `user` if that is given as `name:password`.
pub(crate) async fn connect(env: &Env, etcd: &Etcd, user: Option<&str>) -> Outcome<EtcdStore> {
    let mut options = ClientOptions::new(&etcd.endpoints);
    if let Some(authority) = &etcd.cafile {
        let client = match (&etcd.certfile, &etcd.keyfile) {
            (Some(certificate), Some(key)) => {
                Some(credentials("--datastore-certfile", certificate, key)?)
            }
            _ => None,
        };
        let tls = pki::client_config(env, &read(authority)?, client.as_ref());
        let tls = tls.map_err(|e| {
            format!(
                "--datastore-cafile: {}: {}",
                authority.display(),
                error_chain(&e)
            )
        })?;
        options = options.with_tls(Arc::new(tls));
    } else if etcd.endpoints.iter().any(|e| e.starts_with("https")) {
        return Err("--datastore-endpoint: https requires --datastore-cafile".to_owned());
    } else if etcd.certfile.is_some() {
        tracing::warn!(
            "--datastore-certfile has no effect, and the connection to etcd is not encrypted: pass \
             --datastore-cafile and https endpoints"
        );
    }
    if let Some(user) = user {
        let (name, password) = user
            .split_once(':')
            .ok_or("invalid value for --datastore-user: expected name:password")?;
        options = options.with_user(name, password);
    }
    let connected = EtcdStore::connect(env, options).await;
    connected.map_err(|e| format!("--datastore-endpoint: {}", error_chain(&e)))
}

/// Loads a certificate and its private key from PEM files.
pub(crate) fn credentials(flag: &str, certificate: &Path, key: &Path) -> Outcome<Credentials> {
    let read = Credentials::new(read(certificate)?, read(key)?);
    read.map_err(|e| format!("{flag}: {}: {}", certificate.display(), error_chain(&e)))
}

/// Reads a text file. The error names the path.
pub(crate) fn read(path: &Path) -> Outcome<String> {
    fs::read_to_string(path).map_err(|e| explain(path, &e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::Parser;
    use luthier::store::MemoryStore;

    const ETCD: &str = "--datastore-endpoint http://a:2379";

    fn server(flags: &str) -> Server {
        Cli::parse_from(
            ["luthier", "up"]
                .into_iter()
                .chain(flags.split_whitespace()),
        )
        .up()
        .server
    }

    #[tokio::test]
    async fn saved_etcd_is_reused_and_other_or_empty_datastore_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let choose = |flags| Choice::of(&server(flags), &data);
        let etcd = choose(ETCD).unwrap();
        etcd.record(&data).unwrap();
        assert_eq!(choose("").unwrap(), etcd);
        for flags in ["--store raft", "--store memory", "--cluster-init"] {
            assert!(
                choose(flags).unwrap_err().contains("http://a:2379"),
                "{flags}"
            );
        }
        assert_eq!(choose("--change-setting datastore"), Ok(Choice::Raft));
        let empty = MemoryStore::new(&Env::real());
        let refusal = etcd
            .check_content(&server(""), &data, &empty)
            .await
            .unwrap_err();
        assert!(refusal.contains("holds no cluster"));
    }

    #[test]
    fn switch_away_from_local_store_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let choose = |flags| Choice::of(&server(flags), &data);
        fs::write(data.join("kubeconfig"), "").unwrap();
        assert!(
            choose("").is_err(),
            "an earlier release used another datastore"
        );
        fs::create_dir(data.join("store")).unwrap();
        fs::write(data.join("store/identity"), "").unwrap();
        assert!(
            choose(ETCD).is_ok(),
            "an earlier release may have used either"
        );
        choose("").unwrap().record(&data).unwrap();
        assert!(choose(ETCD).is_err() && choose("--store memory").is_err());
    }
}
