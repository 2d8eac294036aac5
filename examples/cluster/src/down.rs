//! `luthier down`: removes what a cluster left on this machine.

use crate::{Outcome, data_dir::DataDir};
use luthier::env::Env;
use luthier_runtime::ProcessOptions;
use luthier_runtime_oci::Options;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{path::Path, time::Duration};

/// How long a running cluster may take to end.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn run(path: &Path) -> Outcome {
    let env = Env::real();
    if !path.join("id").exists() {
        return Err(format!(
            "{} holds no cluster: name its folder with --data-dir",
            path.display()
        ));
    }
    if let Some(pid) = DataDir::user(path) {
        println!("ending process {pid} ...");
        kill(Pid::from_raw(pid), Signal::SIGTERM)
            .map_err(|e| format!("process {pid} cannot be ended: {e}"))?;
        let ended = async {
            while DataDir::user(path).is_some() {
                env.sleep(Duration::from_millis(50)).await;
            }
        };
        env.timeout(PATIENCE, ended)
            .await
            .map_err(|_| format!("process {pid} did not end within a minute"))?;
    }
    let data = DataDir::open(path)?;
    purge(&env, &data).await?;
    data.release();
    println!(
        "nothing of the cluster runs here any more; its data are in {}",
        path.display()
    );
    Ok(())
}

/// Ends every container and removes its traces.
pub(crate) async fn purge(env: &Env, data: &DataDir) -> Outcome {
    let run_dir = data.run_dir()?;
    let options = Options::new(data.join("containers"), ProcessOptions::new(&run_dir));
    let purged = luthier_runtime_oci::purge(env, &options).await;
    let volumes = luthier::kubelet::unmount_volumes(&data.join("agent"));
    let network = crate::network::purge(env, data).await;
    purged.map_err(|e| format!("something is left: {e}"))?;
    volumes.map_err(|e| format!("something is left: {e}"))?;
    network?;
    if let Err(e) = std::fs::remove_dir(&run_dir)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(crate::data_dir::explain(&run_dir, &e));
    }
    Ok(())
}
