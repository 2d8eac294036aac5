//! The places of a pod's logs, `<container>/<attempt>.log`, and their upkeep.
//!
//! Source: `pkg/kubelet/logs/container_log_manager.go`.

mod links;

pub(crate) use links::Link;

use crate::{
    agent::{directories::Directories, runtime_calls},
    settings::options::KubeletOptions,
};
use luthier_containers::logs::{LogFile, rotate_all};
use luthier_env::Env;
use luthier_runtime::ContainerRuntime;
use std::path::{Path, PathBuf};

/// Returns the path of a container attempt's log on a runtime's memory disk.
pub(crate) fn in_memory(uid: &str, container: &str, attempt: u32) -> PathBuf {
    let directory = crate::volumes::simulated::log_dir(uid).join(container);
    directory.join(format!("{attempt}.log"))
}

/// Returns the log of a container attempt in its pod's log directory.
pub(crate) fn on_disk(logs: &Path, container: &str, attempt: u32) -> LogFile {
    LogFile::new(logs.join(container).join(format!("{attempt}.log")))
}

/// Rotates the full logs of running containers, and brings the links to all logs up to date.
pub(crate) async fn rotate_logs(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    options: &KubeletOptions,
) {
    let policy = options.logs;
    let Ok(views) = runtime_calls::read(env, runtime.views()).await else {
        return;
    };
    let mut all = Vec::new();
    let mut wanted = Vec::new();
    for view in views {
        let Some(sandbox) = view.sandbox() else {
            continue;
        };
        let logs = directories.log_dir(&sandbox.namespace, &sandbox.name, &view.pod_uid);
        let Some(logs) = logs else {
            return;
        };
        for c in view.containers.iter().filter(|c| c.state.is_running()) {
            all.push((c.id.clone(), on_disk(&logs, &c.name, c.attempt)));
        }

        if directories.log_links.is_some() {
            let pod: [&str; 3] = [&sandbox.namespace, &sandbox.name, &view.pod_uid];
            let mut runs = Vec::from_iter(&view.containers);
            runs.sort_by_key(|c| c.attempt);
            wanted.extend(
                runs.iter()
                    .map(|c| Link::new(pod, &c.name, c.attempt, &c.id)),
            );
        }
    }

    // One blocking task checks all sizes, so an idle node wakes one thread.
    let log_links = directories.log_links.clone();
    let full = env.blocking(move || {
        let linked = log_links.map(|at| links::reconcile(&at.directory, &at.visible_logs, &wanted));
        all.retain(|(_, log)| log.needs_rotation(policy));
        (all, linked)
    });
    let (full, linked) = full.await.unwrap_or_default();
    if let Some(Err(e)) = linked {
        tracing::warn!("cannot update the links to the containers' logs: {e}");
    }

    if let Err(error) = rotate_all(env, runtime, full, policy).await {
        tracing::warn!("{error}");
    }
}
