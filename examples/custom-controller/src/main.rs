//! Runs the controller against the cluster in the kubeconfig until Ctrl-C.

use kube::Client;
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_example_controller::{WebApps, define, plain};
use luthier_kube::Informers;
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let (env, client) = (Env::real(), Client::try_default().await?);
    define(&client).await?;

    let stop = Cancel::new();
    let running = if std::env::args().nth(1).as_deref() == Some("plain") {
        env.spawn("plain", plain::run(client, stop.cancelled()))
    } else {
        let mut runner = Runner::new(env.clone());
        let informers = Informers::new(env.clone(), client);
        runner.add(WebApps::new(&informers), Options::default());
        let run = runner.run(stop.clone());
        env.spawn("loops", async { drop(run.await) })
    };
    println!("reconciling WebApps; press Ctrl-C to stop");
    tokio::signal::ctrl_c().await?;
    stop.cancel();
    running.await?;
    Ok(())
}
