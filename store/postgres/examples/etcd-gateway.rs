//! Serves a store in PostgreSQL over the etcd API, on loopback and without authentication.
//!
//! ```text
//! $ cargo run -p luthier-store-postgres --example etcd-gateway -- postgres://app:secret@localhost/app
//! http://127.0.0.1:41327
//! $ etcdctl --endpoints http://127.0.0.1:41327 put greeting hello
//! ```

use luthier_env::{Cancel, Env, error_chain};
use luthier_store::Store;
use luthier_store_etcd::{EtcdServer, ServerOptions};
use luthier_store_postgres::PostgresStore;
use std::{error::Error, process::ExitCode, sync::Arc};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = serve().await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{}", error_chain(&*error));
    ExitCode::FAILURE
}

async fn serve() -> Result<(), Box<dyn Error>> {
    let url = std::env::args().nth(1).ok_or("usage: etcd-gateway URL")?;
    let env = Env::real();
    let store = Arc::new(PostgresStore::connect(&env, url.parse()?).await?);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}", listener.local_addr()?);
    let server = EtcdServer::new(&env, store.clone(), ServerOptions::default());
    luthier_env::select! {
        error = store.failed() => Err(error.into()),
        () = server.serve(listener, None, Cancel::new()) => Ok(()),
    }
}
