//! `luthier down`: stops a cluster and removes its containers, mounts and network from this
//! machine.

use crate::{Outcome, data_dir::DataDir};
use luthier::{core::error_chain, env::Env};
use luthier_runtime::ProcessOptions;
use luthier_runtime_oci::Options;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{path::Path, time::Duration};

/// Time that a running server or agent gets to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(path: &Path) -> Outcome {
    let env = Env::real();
    if !path.join("id").exists() {
        return Err(format!(
            "{} is not a Luthier data directory: set --data-dir",
            path.display()
        ));
    }
    if let Some(pid) = DataDir::lock_holder(path) {
        println!("stopping process {pid} ...");
        kill(Pid::from_raw(pid), Signal::SIGTERM)
            .map_err(|e| format!("cannot stop process {pid}: {e}"))?;
        let ended = async {
            while DataDir::lock_holder(path).is_some() {
                env.sleep(Duration::from_millis(50)).await;
            }
        };
        env.timeout(SHUTDOWN_TIMEOUT, ended)
            .await
            .map_err(|_| format!("process {pid} did not exit within 60 s of SIGTERM"))?;
    }
    let data = DataDir::open(path)?;
    purge(&env, &data).await?;
    data.release();
    println!(
        "the cluster is stopped on this machine; its data is kept in {}",
        path.display()
    );
    Ok(())
}

/// Kills every container and removes its files, mounts and network.
pub(crate) async fn purge(env: &Env, data: &DataDir) -> Outcome {
    let run_dir = data.run_dir()?;
    let options = Options::new(data.join("containers"), ProcessOptions::new(&run_dir));
    let purged = luthier_runtime_oci::purge(env, &options).await;
    let volumes = luthier::kubelet::unmount_volumes(&data.join("agent"));
    let network = crate::network::purge(env, data).await;
    purged.map_err(|e| format!("cannot remove all containers: {}", error_chain(&e)))?;
    volumes.map_err(|e| format!("cannot unmount all volumes: {}", error_chain(&e)))?;
    network?;
    if let Err(e) = std::fs::remove_dir(&run_dir)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(crate::data_dir::explain(&run_dir, &e));
    }
    Ok(())
}
