//! A server: the fleet's, with a network and the platform's control loop.

use crate::{Result, controller::Controller, replica::Replica};
use luthier::{
    env::decode_text,
    fleet::{
        Env, ServerBuilder,
        etcd::{self, ClientOptions, Credentials, EtcdStore},
        network::NetworkSettings,
    },
    store::Store,
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

#[derive(clap::Args)]
pub(crate) struct NetworkFlags {
    /// The range from which containers get their addresses
    #[arg(long, default_value = "10.88.0.0/16")]
    range: String,
}

#[derive(clap::Args)]
pub(crate) struct EtcdFlags {
    /// The URLs of an etcd cluster that replaces the built-in store, separated by commas
    #[arg(long = "etcd", value_delimiter = ',')]
    urls: Vec<String>,
    /// The PEM file of etcd's CA
    #[arg(long = "etcd-ca", requires = "urls")]
    ca: Option<PathBuf>,
    /// The PEM file of a client certificate for etcd
    #[arg(long = "etcd-cert", requires_all = ["ca", "key"])]
    cert: Option<PathBuf>,
    /// The PEM file of that certificate's key
    #[arg(long = "etcd-key", requires = "cert")]
    key: Option<PathBuf>,
}

pub(crate) fn configure(
    builder: ServerBuilder<Replica>,
    flags: NetworkFlags,
) -> Result<ServerBuilder<Replica>> {
    let network = NetworkSettings::new(&flags.range);
    Ok(builder.with_network(network).with_loop(Controller::new))
}

/// Connects to etcd, if the flags name one.
pub(crate) async fn open_etcd(env: &Env, flags: EtcdFlags) -> Result<Option<Arc<dyn Store>>> {
    if flags.urls.is_empty() {
        return Ok(None);
    }
    let mut options = ClientOptions::new(flags.urls);
    if let Some(ca) = flags.ca {
        let identity = match flags.cert.zip(flags.key) {
            Some((cert, key)) => Some(Credentials::new(read_text(&cert)?, read_text(&key)?)?),
            None => None,
        };
        let tls = etcd::client_config(env, &read_text(&ca)?, identity.as_ref())?;
        options = options.with_tls(Arc::new(tls));
    }
    Ok(Some(Arc::new(EtcdStore::connect(env, options).await?)))
}

fn read_text(path: &Path) -> Result<String> {
    let text = fs::read(path).and_then(|bytes| decode_text(&bytes));
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}
