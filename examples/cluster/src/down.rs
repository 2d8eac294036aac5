//! `luthier down`: stops a cluster and removes its containers, mounts and network from this
//! machine.

use crate::Outcome;
use luthier::{DataDir, Worker, env::Env};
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
        let path = path.display();
        return Err(format!("{path} is not a Luthier data directory: set --data-dir").into());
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
    Worker::purge(&env, path).await?;
    println!(
        "the cluster is stopped on this machine; its data is kept in {}",
        path.display()
    );
    Ok(())
}
