//! Cleanup after a shim has exited or was killed: leftover processes, cgroups, and containers
//! without a recorded exit.

use super::{cgroup_root, client, record};
use crate::{
    cgroup::{Cgroup, Usage},
    marker::{kill_all, marked_processes, shims},
    procfs::Stat,
    shim::wire::{ExitRecord, Request, Statuses},
};
use luthier_env::Env;
use std::{io, path::Path, time::Duration};

/// The interval between checks that killed processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The time after which a surviving process counts as unkillable.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Kills all remaining processes of the pod in `dir`, and returns its final container statuses.
///
/// The pod is terminated either way, so a failure to kill or remove is only logged. [`purge`]
/// retries it.
pub(super) async fn clean_up_pod(env: &Env, dir: &Path, group: &Path) -> Statuses {
    let group = match group.as_os_str().is_empty() {
        true => None,
        false => Cgroup::find(group),
    };
    let file = dir.join("statuses.json");
    let mut statuses: Statuses = match record::load(&file) {
        Ok(known) => known.unwrap_or_default(),
        Err(e) => {
            tracing::warn!(file = %file.display(), error = %e, "cannot read the container statuses");
            Statuses::default()
        }
    };
    let removed = || {
        let group = group.as_ref()?;
        group.remove().ok()?;
        group.remove_empty_parents();
        Some(())
    };
    // Scanning all processes is the slowest step, so it is skipped after a clean shutdown
    let clean = statuses.finished && (group.is_none() || removed().is_some());
    if !clean && let Err(e) = kill_and_remove(env, dir, group).await {
        tracing::error!(pod = %dir.display(), error = %e, "cannot clean up the pod completely");
    }
    let now = env.wall().0;
    let mut lost = false;
    for status in statuses.containers.values_mut() {
        if status.ended.is_none() {
            lost = true;
            status.ended = Some(ExitRecord {
                at: now,
                code: 137,
                signal: Some(9),
                reason: "ContainerStatusUnknown".into(),
                message:
                    "the pod's shim exited before the container, so its exit status is unknown"
                        .into(),
                ..ExitRecord::default()
            });
        }
    }
    if lost {
        statuses.generation += 1;
        if let Err(e) = record::store(&file, &statuses) {
            tracing::warn!(file = %file.display(), error = %e, "cannot write the container statuses");
        }
    }
    statuses
}

/// Kills the processes of `dir` and `group` until none remain, then removes the cgroup.
async fn kill_and_remove(env: &Env, dir: &Path, group: Option<Cgroup>) -> io::Result<()> {
    let dir = dir.to_owned();
    let deadline = env.now() + KILL_TIMEOUT;
    loop {
        let (dir, group) = (dir.clone(), group.clone());
        let cleared = env.blocking(move || {
            let mut left = shims(&dir);
            left.extend(marked_processes(&dir));
            left.extend(group.iter().flat_map(Cgroup::members));
            kill_all(&left);
            if !left.is_empty() {
                return Err(io::Error::other(format!(
                    "processes {left:?} did not exit after SIGKILL"
                )));
            }
            if let Some(group) = &group {
                group.remove()?;
                group.remove_empty_parents();
            }
            Ok(())
        });
        match cleared.await.map_err(io::Error::other)? {
            Ok(()) => return Ok(()),
            Err(e) if env.now() > deadline => return Err(e),
            Err(_) => env.sleep(POLL_INTERVAL).await,
        }
    }
}

/// See [`ProcessRuntime::purge`](super::ProcessRuntime::purge).
pub(super) async fn purge(env: &Env, run_dir: &Path) -> io::Result<()> {
    // Shuts all shims down concurrently
    let shutdowns = record::subdirectories(run_dir).into_iter().map(|(_, dir)| {
        env.blocking(move || {
            let _ = client::call(&dir, &Request::Shutdown);
        })
    });
    futures::future::join_all(shutdowns).await;
    kill_and_remove(env, run_dir, Cgroup::find(cgroup_root(run_dir))).await?;
    for (_, dir) in record::subdirectories(run_dir) {
        record::remove_pod(&dir)?;
    }
    record::remove(run_dir)
}

/// Returns a container's resource usage, from its cgroup or else from `/proc`.
pub(super) fn usage(dir: &Path, group: &Path) -> Usage {
    let group = Cgroup::find(group).and_then(|g| g.usage());
    group.unwrap_or_else(|| {
        let mut sum = Usage::default();
        for stat in marked_processes(dir).into_iter().flat_map(Stat::read) {
            sum.cpu += stat.cpu();
            sum.memory += stat.resident();
            sum.pids += 1;
        }
        sum
    })
}
