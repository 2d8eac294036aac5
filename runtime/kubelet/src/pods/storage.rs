//! Evicts a pod that exceeds an `emptyDir`'s `sizeLimit` or a limit on `ephemeral-storage`
//! (Kubernetes: pkg/kubelet/eviction).

use super::{
    pod_sync::PodSync,
    worker_state::{PodWorkerState, lock},
};
use crate::{
    actions::StatusReason, admission::capacity, agent::Agent, fetch::volumes, logs,
    pod_containers::pod_containers, quantity::whole, tree,
};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use luthier_runtime::PodStatus;
use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

pub(super) const EVICTED: &str = "Evicted";
/// The grace period of an evicted pod.
pub(super) const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
const MEASURE_PERIOD: Duration = Duration::from_secs(10);
const RESOURCE: &str = "ephemeral-storage";

/// Starts measuring the disk usage of a pod that has a storage limit.
pub(super) fn watch(pod_sync: &PodSync<'_>, pod: &Arc<Pod>) {
    if pod_sync.agent.root.is_none()
        || pod_sync.view.containers.is_empty()
        || pod_sync.cx.running("storage")
    {
        return;
    }
    let mut empty_dirs = volumes(pod).filter_map(|v| v.empty_dir.as_ref());
    if pod_limit(pod).is_some() || empty_dirs.any(|dir| bytes(dir.size_limit.as_ref()).is_some()) {
        let (agent, state, pod) = (pod_sync.agent.clone(), pod_sync.state.clone(), pod.clone());
        pod_sync
            .cx
            .child("storage", async move { enforce(&agent, &state, pod).await });
    }
}

/// Frees the disk space of an evicted pod that has ended. Its logs stay.
pub(super) fn reclaim(pod_sync: &PodSync<'_>) {
    if pod_sync.view.containers.is_empty() {
        return;
    }
    let (agent, view) = (pod_sync.agent.clone(), pod_sync.view.clone());
    pod_sync.cx.child("reclaim", async move {
        let steps = async {
            crate::volumes::remove(&agent, &view.pod_uid, None).await?;
            for container in &view.containers {
                let removed = agent.runtime.remove(&container.id).await;
                removed.map_err(|e| e.to_string())?;
            }
            Ok::<(), String>(())
        };
        if let Err(e) = steps.await {
            tracing::warn!(
                pod = view.pod_uid,
                "cannot free an evicted pod's storage: {e}"
            );
            agent.env.sleep(MEASURE_PERIOD).await;
        }
    });
}

async fn enforce(agent: &Agent, state: &Mutex<PodWorkerState>, pod: Arc<Pod>) {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let (Some(directory), Some(logs)) = (agent.pod_dir(uid), agent.pod_log_dir(&pod)) else {
        return std::future::pending().await;
    };
    loop {
        agent.env.sleep(MEASURE_PERIOD).await;
        let view = agent.runtime.view(uid).await.unwrap_or_default();
        let (of, directory, logs) = (pod.clone(), directory.clone(), logs.clone());
        let measured = agent
            .env
            .blocking(move || exceeded_limit(&of, &view, &directory, &logs));
        match measured
            .await
            .map_err(io::Error::other)
            .and_then(|result| result)
        {
            Ok(None) => {}
            Ok(Some(message)) => {
                agent.record_event(&pod, true, EVICTED, &message);
                lock(state).verdict = Some(StatusReason::new(EVICTED, message));
                return;
            }
            Err(e) => tracing::warn!(pod = uid, "cannot measure the pod's storage: {e}"),
        }
    }
}

/// Returns the eviction message if a limit is exceeded. Each directory walk stops at its limit.
fn exceeded_limit(
    pod: &Pod,
    view: &PodStatus,
    directory: &Path,
    logs: &Path,
) -> io::Result<Option<String>> {
    let of_pod = pod_limit(pod);
    let mut total = 0u64;
    for volume in volumes(pod) {
        let Some(empty_dir) = &volume.empty_dir else {
            continue;
        };
        let own = bytes(empty_dir.size_limit.as_ref());
        let shared = of_pod.filter(|_| empty_dir.medium.as_deref() != Some("Memory"));
        let Some(least) = own.into_iter().chain(shared).min() else {
            continue;
        };
        let used = tree::usage(&directory.join("volumes").join(&volume.name), least)?;
        if let Some(Quantity(limit)) = &empty_dir.size_limit
            && own.is_some_and(|own| used > own)
        {
            let name = &volume.name;
            return Ok(Some(format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "
            )));
        }
        total += shared.map_or(0, |_| used);
    }
    let Some(of_pod) = of_pod else {
        return Ok(None);
    };
    for pod_container in pod_containers(pod) {
        let name = pod_container.name();
        let Some(newest) = view.container(name).filter(|c| c.state.is_running()) else {
            continue;
        };
        let layer = newest.writable_layer.as_deref();
        let used = logs::size(&logs.join(name), newest.attempt)
            + layer.map_or(Ok(0), |layer| tree::usage(layer, of_pod))?;
        let resources = pod_container.container.resources.as_ref();
        let own = resources.and_then(|r| r.limits.as_ref()?.get(RESOURCE));
        if let Some(Quantity(limit)) = own
            && bytes(own).is_some_and(|own| used > own)
        {
            return Ok(Some(format!(
                "Container {name} exceeded its local ephemeral storage limit {limit:?}. "
            )));
        }
        total += used;
    }
    // Containers can also write to their termination logs and to /etc/hosts.
    total += tree::usage(&directory.join("containers"), of_pod)?;
    total += std::fs::symlink_metadata(directory.join("hosts")).map_or(0, |hosts| hosts.len());
    Ok((total > of_pod).then(|| {
        format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {of_pod}. "
        )
    }))
}

fn pod_limit(pod: &Pod) -> Option<u64> {
    let limit = capacity::peak(pod, |r| r.limits.as_ref()).remove(RESOURCE)?;
    u64::try_from(limit.to_whole())
        .ok()
        .filter(|bytes| *bytes > 0)
}

fn bytes(limit: Option<&Quantity>) -> Option<u64> {
    u64::try_from(whole(limit?)?)
        .ok()
        .filter(|bytes| *bytes > 0)
}
