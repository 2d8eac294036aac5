//! Serves the API on a loopback port until SIGTERM or Ctrl-C, and writes a kubeconfig for it.

use luthier::cluster::{ControlPlane, Env, shutdown_signal};
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    std::fs::create_dir_all("own-api-data")?;
    let env = Env::real();
    let builder = ControlPlane::builder(env.clone())
        .listen("127.0.0.1:0")
        .with_kubeconfig("own-api-data/kubeconfig");
    let api = luthier_example_own_api::start(&env, builder).await?;
    println!("serving; run: export KUBECONFIG=own-api-data/kubeconfig");
    shutdown_signal().await?;
    api.stop().await;
    Ok(())
}
