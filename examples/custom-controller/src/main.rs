//! Runs the controller against the cluster in the kubeconfig until SIGTERM or Ctrl-C.

use kube::{Client, CustomResourceExt};
use luthier::operator::{Env, install_crds, shutdown_signal};
use luthier_example_controller::{WebApp, operator, plain};
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let (env, client) = (Env::real(), Client::try_default().await?);
    println!("reconciling WebApps; press Ctrl-C to stop");
    if std::env::args().nth(1).as_deref() == Some("plain") {
        install_crds(&env, &client, [WebApp::crd()]).await?;
        plain::run(client, async { drop(shutdown_signal().await) }).await;
    } else {
        operator(env, client).run_until(shutdown_signal()).await?;
    }
    Ok(())
}
