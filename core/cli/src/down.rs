//! `luthier down`: stops a cluster and removes its containers, mounts and network from this
//! machine.

use crate::{
    Outcome, catalog, denial, down_request::Request, leftover_pods::end_pods, output::announce,
    own_parts::OwnParts, rootless,
};
use luthier_assembly::DataDir;
use luthier_env::{Env, Right, Rights};
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{fs::File, io, path::Path, time::Duration};

/// Time that a running server or agent gets to exit after SIGTERM, besides its pods' grace periods.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn run(path: &Path, grace_limit: Duration, parts: &OwnParts) -> Outcome {
    stop_and_purge(path, grace_limit, parts).await?;
    announce(&format!(
        "the cluster is stopped on this machine; its data is kept in {}",
        path.display()
    ));
    Ok(())
}

/// Stops the process in the data directory at `path` and removes its pods. Returns the directory,
/// locked.
pub(crate) async fn stop_and_purge(
    path: &Path,
    grace_limit: Duration,
    parts: &OwnParts,
) -> Outcome<DataDir> {
    // The lock in another program's directory names a process that must not be stopped.
    let fault = File::open(path.join("id")).err().map(|error| error.kind());
    if fault.is_some() || !DataDir::has_own(path, "id") {
        let path = path.display();
        return Err(match fault {
            Some(io::ErrorKind::PermissionDenied) => {
                let remedy =
                    denial::remedy(Rights::probe(), Right::AllFiles, "run this as that user");
                format!("{path} belongs to another user: {remedy}")
            }
            _ => format!(
                "{path} is not a Luthier data directory: set --data-dir{}",
                catalog::hint()
            ),
        }
        .into());
    }

    rootless::check_user(path)?;

    let env = Env::real();
    let request = request(path, grace_limit);
    let mut holder = "a process, perhaps in a container,".to_owned();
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
    // Drivers get their period after the pods that use them.
    let timeout = SHUTDOWN_TIMEOUT + 2 * grace_limit;
    env.timeout(timeout, unlocked).await.map_err(|_| {
        format!(
            "{holder} still uses {} after {timeout:?}: kill it, and run this command again",
            path.display()
        )
    })?;
    drop(request);

    rootless::purge::run(path, grace_limit)?;
    let data = DataDir::open(path)?;
    end_pods(&env, &data, grace_limit, parts).await?;
    Ok(data)
}

/// Asks the directory's process, if one runs, to end its pods when it is stopped.
pub(crate) fn request(path: &Path, grace_limit: Duration) -> Option<Request> {
    // After a failure, `end_pods` does the work.
    DataDir::is_locked(path)
        .then(|| Request::new(path, grace_limit))?
        .ok()
}

fn terminate(pid: i32) -> nix::Result<()> {
    // A process that Ctrl-Z has suspended handles SIGTERM only once it continues.
    let signals = [Signal::SIGTERM, Signal::SIGCONT];
    match signals.map(|signal| kill(Pid::from_raw(pid), signal)) {
        [Err(Errno::ESRCH), _] => Ok(()), // it has exited by itself
        [terminated, _] => terminated,
    }
}
