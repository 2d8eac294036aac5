//! `luthier down`: stops a cluster and removes its containers, mounts and network from this
//! machine.

use crate::{Outcome, output::announce, rootless};
use luthier::{DataDir, Worker, env::Env};
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{fs::File, io, path::Path, time::Duration};

/// Time that a running server or agent gets to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn run(path: &Path) -> Outcome {
    stop_and_purge(path).await?;
    announce(&format!(
        "the cluster is stopped on this machine; its data is kept in {}",
        path.display()
    ));
    Ok(())
}

/// Stops the process in the data directory at `path` and removes its pods. Returns the directory,
/// locked.
pub(crate) async fn stop_and_purge(path: &Path) -> Outcome<DataDir> {
    if let Err(error) = File::open(path.join("id")) {
        let path = path.display();
        return Err(match error.kind() {
            io::ErrorKind::PermissionDenied => format!("{path} belongs to another user: use sudo"),
            _ => format!("{path} is not a Luthier data directory: set --data-dir"),
        }
        .into());
    }

    rootless::check_user(path)?;

    let env = Env::real();
    let mut holder = "the process".to_owned();
    if let Some(pid) = DataDir::lock_holder(path) {
        holder = format!("process {pid}");
        announce(&format!("stopping {holder} ..."));
        terminate(pid).map_err(|e| format!("cannot stop {holder}: {e}"))?;
    }

    let unlocked = async {
        while DataDir::is_locked(path) {
            env.sleep(POLL_INTERVAL).await;
        }
    };
    env.timeout(SHUTDOWN_TIMEOUT, unlocked).await.map_err(|_| {
        format!(
            "{holder} still uses {} after {SHUTDOWN_TIMEOUT:?}: kill it, and run this command again",
            path.display()
        )
    })?;

    rootless::purge::run(path)?;
    let data = DataDir::open(path)?;
    Worker::purge(&env, &data).await?;
    Ok(data)
}

fn terminate(pid: i32) -> nix::Result<()> {
    // A process that Ctrl-Z has suspended handles SIGTERM only once it continues.
    let signals = [Signal::SIGTERM, Signal::SIGCONT];
    match signals.map(|signal| kill(Pid::from_raw(pid), signal)) {
        [Err(Errno::ESRCH), _] => Ok(()), // it has exited by itself
        [terminated, _] => terminated,
    }
}
