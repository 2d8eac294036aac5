//! Serves the API until SIGTERM or Ctrl-C: from a data directory, or as one of several replicas on
//! PostgreSQL.

use clap::Parser;
use luthier::cluster::{
    Builder, ControlPlane, Datastore, Env, PostgresOptions, PostgresStore,
    api::{Encryptor, extend::Credentials},
    shutdown_signal,
};
use luthier_example_own_api::{Users, serve, start};
use std::{
    error::Error,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::net::TcpListener;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Serves reminders, in the style of Kubernetes
#[derive(Debug, Parser)]
struct Args {
    /// The directory for the state, the keys and the administrator's kubeconfig
    #[arg(long, default_value = "own-api-data", conflicts_with = "database")]
    data_dir: PathBuf,

    /// The URL of a PostgreSQL database, in place of the directory
    #[arg(long, env = "OWN_API_DATABASE", hide_env_values = true)]
    #[arg(requires_all = ["secrets_key", "users"])]
    database: Option<String>,

    /// A file with 32 random bytes that encrypt Secrets in the database, the same for all replicas
    #[arg(long, requires = "database")]
    secrets_key: Option<PathBuf>,

    /// A file with a line `TOKEN NAME GROUP...` for each user
    #[arg(long)]
    users: Option<PathBuf>,

    /// The address of the web application. It has no TLS, so keep it behind a load balancer that has
    #[arg(long, default_value = "127.0.0.1:0")]
    http: SocketAddr,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    // Failures that are retried are only logged.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();

    let users = match &args.users {
        Some(file) => String::from_utf8(read(file)?)?.parse()?,
        None => Users::default(),
    };
    let identify = move |credentials: &Credentials| users.identify(credentials);
    let listener = TcpListener::bind(args.http).await?;

    let env = Env::real();
    let builder = match args.database.as_deref().zip(args.secrets_key.as_deref()) {
        Some((url, key_file)) => on_postgres(&env, url, key_file).await?,
        None => on_data_dir(&env, &args.data_dir),
    };
    let builder = builder.with_api(|api| api.add_authenticator(identify));
    let server = start(&env, builder).await?;

    if let Some(kubeconfig) = server.kubeconfig_path() {
        println!("run: export KUBECONFIG={}", kubeconfig.display());
    }
    println!("serving on http://{}", listener.local_addr()?);

    let mut ended: Result<()> = Ok(());
    let shutdown = async {
        ended = tokio::select! {
            received = shutdown_signal() => received.map_err(Into::into),
            failure = server.failed() => Err(failure.into()),
        };
    };
    let served = serve(&server, listener, shutdown).await;

    // This releases the Leases, so that another replica takes over the loops.
    server.stop().await;
    served?;
    ended
}

/// Returns the builder of a single server, which also has a port with TLS for its administrator.
fn on_data_dir(env: &Env, dir: &Path) -> Builder {
    let builder = ControlPlane::builder(env.clone());
    let builder = builder.data_dir(dir).with_datastore(Datastore::Raft);
    builder.listen("127.0.0.1:0")
}

/// Returns the builder of a replica, which keeps nothing on its own disk.
async fn on_postgres(env: &Env, url: &str, key_file: &Path) -> Result<Builder> {
    let key = <[u8; 32]>::try_from(read(key_file)?);
    let key = key.map_err(|_| format!("{}: expected 32 bytes", key_file.display()))?;
    let encryptor = Encryptor::new(env.clone(), &key);

    let store = PostgresStore::connect(env, PostgresOptions::from_url(url)?).await?;
    let builder = ControlPlane::builder(env.clone()).with_store(Arc::new(store));
    Ok(builder.with_api(|api| api.with_encryptor(encryptor)))
}

fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()).into())
}
