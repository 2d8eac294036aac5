//! What is left when a shim has ended, or was killed: processes, control groups, containers that nobody saw ending.

use super::{client, group_root, record};
use crate::{
    cgroup::{Cgroup, Usage},
    marked::{kill_all, marked, shims},
    procfs::Stat,
    shim::wire::{Ended, Request, Statuses},
};
use luthier_env::Env;
use std::{io, path::Path, time::Duration};

/// How long to wait before looking again whether killed processes are gone.
const SOON: Duration = Duration::from_millis(2);
/// Processes that are not gone by then cannot be killed.
const LIMIT: Duration = Duration::from_secs(30);

/// Sees to it that nothing of the pod in `dir` runs any more, and says how its containers ended. What cannot be killed or
/// removed is told in the log, and tried again by [`purge`]: the pod is over anyway.
pub(super) async fn settle(env: &Env, dir: &Path, group: &Path) -> Statuses {
    let group = match group.as_os_str().is_empty() {
        true => None,
        false => Cgroup::find(group),
    };
    let file = dir.join("statuses.json");
    let mut statuses: Statuses = match record::load(&file) {
        Ok(known) => known.unwrap_or_default(),
        Err(e) => {
            tracing::warn!(file = %file.display(), error = %e, "cannot be read");
            Statuses::default()
        }
    };
    let removed = || {
        let group = group.as_ref()?;
        group.remove().ok()?;
        group.remove_empty_parents();
        Some(())
    };
    // Looking at all processes of the machine takes longer than all else
    let clean = statuses.finished && (group.is_none() || removed().is_some());
    if !clean && let Err(e) = clear(env, dir, group).await {
        tracing::error!(pod = %dir.display(), error = %e, "something is left of it");
    }
    let now = env.wall().0;
    let mut lost = false;
    for status in statuses.containers.values_mut() {
        if status.ended.is_none() {
            lost = true;
            status.ended = Some(Ended {
                at: now,
                code: 137,
                signal: Some(9),
                reason: "ContainerStatusUnknown".into(),
                message: "the pod's shim ended before it, and nobody saw how it ended".into(),
                ..Ended::default()
            });
        }
    }
    if lost {
        statuses.generation += 1;
        if let Err(e) = record::store(&file, &statuses) {
            tracing::warn!(file = %file.display(), error = %e, "cannot be written");
        }
    }
    statuses
}

/// Kills all processes of `dir` and `group` until there are none, then removes the group.
async fn clear(env: &Env, dir: &Path, group: Option<Cgroup>) -> io::Result<()> {
    let dir = dir.to_owned();
    let until = env.now() + LIMIT;
    loop {
        let (dir, group) = (dir.clone(), group.clone());
        let cleared = env.blocking(move || {
            let mut left = shims(&dir);
            left.extend(marked(&dir));
            left.extend(group.iter().flat_map(Cgroup::members));
            kill_all(&left);
            if !left.is_empty() {
                return Err(io::Error::other(format!("processes {left:?} do not end")));
            }
            if let Some(group) = &group {
                group.remove()?;
                group.remove_empty_parents();
            }
            Ok(())
        });
        match cleared.await.map_err(io::Error::other)? {
            Ok(()) => return Ok(()),
            Err(e) if env.now() > until => return Err(e),
            Err(_) => env.sleep(SOON).await,
        }
    }
}

/// See [`ProcessRuntime::purge`](super::ProcessRuntime::purge).
pub(super) async fn purge(env: &Env, run_dir: &Path) -> io::Result<()> {
    // All are asked at once, so that they end side by side
    let asked = record::folders(run_dir).into_iter().map(|(_, dir)| {
        env.blocking(move || {
            let _ = client::call(&dir, &Request::Shutdown);
        })
    });
    futures::future::join_all(asked).await;
    clear(env, run_dir, Cgroup::find(group_root(run_dir))).await?;
    for (_, dir) in record::folders(run_dir) {
        record::remove_pod(&dir)?;
    }
    record::remove(run_dir)
}

/// What a container's processes use.
pub(super) fn usage(dir: &Path, group: &Path) -> Usage {
    let group = Cgroup::find(group).and_then(|g| g.usage());
    group.unwrap_or_else(|| {
        let mut sum = Usage::default();
        for stat in marked(dir).into_iter().flat_map(Stat::read) {
            sum.cpu += stat.cpu();
            sum.memory += stat.resident();
            sum.pids += 1;
        }
        sum
    })
}
