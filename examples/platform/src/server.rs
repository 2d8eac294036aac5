//! A server: the fleet's, with a network and the platform's control loop.

use crate::{Result, controller::Controller, read_text, replica::Replica};
use luthier::{
    env::replace_file,
    fleet::{
        Env, Machine, Role, Server,
        etcd::{self, ClientOptions, Credentials, EtcdStore},
        network::NetworkSettings,
    },
    store::Store,
};
use std::{path::PathBuf, sync::Arc};

const TOKEN_FILES: [(Role, &str); 3] = [
    (Role::Server, "server.token"),
    (Role::Agent, "agent.token"),
    (Role::Client, "client.token"),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of this server's state and of the token files
    #[arg(long)]
    data_dir: PathBuf,
    /// The HOST:PORT at which others reach this server. Raft uses the next port.
    #[arg(long, default_value = crate::DEFAULT_SERVER)]
    address: String,
    /// The servers to join, separated by commas
    #[arg(long, requires = "token_file")]
    join: Option<String>,
    /// A copy of their server.token
    #[arg(long, requires = "join")]
    token_file: Option<PathBuf>,
    /// The range from which containers get their addresses
    #[arg(long, default_value = "10.88.0.0/16")]
    range: String,
    #[command(flatten)]
    etcd: EtcdOptions,
}

#[derive(clap::Args)]
struct EtcdOptions {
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

pub(crate) async fn run(env: &Env, options: Options) -> Result {
    let machine = Machine::real(env, &options.data_dir);
    let mut builder = Server::builder::<Replica>(&machine, &options.address)
        .with_network(NetworkSettings::new(&options.range))
        .with_loop(Controller::new);
    if let Some((servers, token_file)) = options.join.zip(options.token_file) {
        builder = builder.with_join(&servers, &read_text(&token_file)?);
    }

    let server: Server<dyn Store> = if options.etcd.urls.is_empty() {
        builder.start().await?.into()
    } else {
        let etcd = options.etcd.connect(env).await?;
        builder.with_store(Arc::new(etcd)).start().await?
    };

    // Only their owner can read these files, which is not true of most logs.
    for (role, name) in TOKEN_FILES {
        replace_file(&options.data_dir.join(name), server.token(role).as_bytes())?;
    }
    tracing::info!(address = server.address(), "the server is ready");
    Err(server.stopped().await.into())
}

impl EtcdOptions {
    async fn connect(self, env: &Env) -> Result<EtcdStore> {
        let mut options = ClientOptions::new(self.urls);
        if let Some(ca) = self.ca {
            let identity = match self.cert.zip(self.key) {
                Some((cert, key)) => Some(Credentials::new(read_text(&cert)?, read_text(&key)?)?),
                None => None,
            };
            let tls = etcd::client_config(env, &read_text(&ca)?, identity.as_ref())?;
            options = options.with_tls(Arc::new(tls));
        }
        Ok(EtcdStore::connect(env, options).await?)
    }
}
