//! Cleanup after a shim has exited or was killed: leftover processes, cgroups, and containers
//! without a recorded exit.

use super::{Inner, client, placement, record};
use crate::{
    ContainerStats,
    cgroup::Cgroup,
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
pub(super) async fn clean_up_pod(runtime: &Inner, dir: &Path, group: &Path) -> Statuses {
    let (env, group) = (&runtime.env, runtime.placement.cgroup(group));
    let file = dir.join("statuses.json");
    let mut statuses: Statuses = match record::load(&file) {
        Ok(known) => known.unwrap_or_default(),
        Err(e) => {
            tracing::warn!(file = %file.display(), error = %e, "cannot read the container statuses");
            Statuses::default()
        }
    };
    let remove = || {
        let (placement, group) = (runtime.placement.clone(), group.clone());
        let removed = env.blocking(move || group.iter().try_for_each(|g| placement.remove(g)));
        async { removed.await.map_err(io::Error::other)? }
    };
    let by_force = async {
        kill_and_remove(env, dir, group.as_slice()).await?;
        remove().await
    };
    // Scanning all processes is the slowest step, so it is skipped after a clean shutdown
    let clean = statuses.finished && remove().await.is_ok();
    if !clean && let Err(e) = by_force.await {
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

/// Kills the processes of `dir` and `groups` until none remain, then removes the cgroups.
pub(super) async fn kill_and_remove(env: &Env, dir: &Path, groups: &[Cgroup]) -> io::Result<()> {
    let dir = dir.to_owned();
    let deadline = env.now() + KILL_TIMEOUT;
    loop {
        let (dir, groups) = (dir.clone(), groups.to_vec());
        let cleared = env.blocking(move || {
            let mut left = shims(&dir);
            left.extend(marked_processes(&dir));
            left.extend(groups.iter().flat_map(Cgroup::members));
            kill_all(&left);
            if !left.is_empty() {
                return Err(io::Error::other(format!(
                    "processes {left:?} did not exit after SIGKILL"
                )));
            }
            groups.iter().try_for_each(Cgroup::remove)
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
    kill_and_remove(env, run_dir, &placement::all_groups(run_dir)).await?;
    let dir = run_dir.to_owned();
    let removed = env.blocking(move || placement::remove_scope(&dir)).await;
    removed.map_err(io::Error::other)??;
    for (_, dir) in record::subdirectories(run_dir) {
        record::remove_pod(&dir)?;
    }
    luthier_fstree::remove(run_dir)
}

/// Adds up the resource usage of a container's processes, from `/proc`.
pub(super) fn measure(pids: &[i32], stats: &mut ContainerStats) {
    for stat in pids.iter().flat_map(Stat::read) {
        stats.cpu_usage += stat.cpu();
        stats.memory_working_set += stat.resident();
        stats.pids += 1;
    }
}
