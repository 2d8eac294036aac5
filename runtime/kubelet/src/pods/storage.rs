//! Evicts a pod that exceeds an `emptyDir`'s `sizeLimit` or a limit on `ephemeral-storage`, and
//! frees the storage of evicted pods (Kubernetes: pkg/kubelet/eviction).

use super::{pod_sync::PodSync, worker::Progress};
use crate::{
    agent::{
        directories::Directories, events::Events, pod_manager::PodManager, runtime_calls,
        stats_cache::PodDiskUsage,
    },
    lifecycle::{record::Termination, task::Task},
    node::disk_usage,
    spec::{
        containers::pod_containers,
        is_critical,
        quantity::{self, whole},
        uid_of, volumes,
    },
};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use luthier_env::Env;
use luthier_kube::rules::{Side, Totals, pod_totals};
use luthier_runtime::ContainerRuntime;
use std::{sync::Arc, time::Duration};

pub(super) const EVICTED: &str = "Evicted";
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
const MEASURE_PERIOD: Duration = Duration::from_secs(10);
const RESOURCE: &str = "ephemeral-storage";

/// The services that measure a pod's storage, and evict it above its limits.
#[derive(Copy, Clone)]
pub(crate) struct StorageMonitor<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) events: &'a Events,
    pub(crate) directories: &'a Directories,
    pub(crate) pods: &'a PodManager,
}

/// Starts measuring the disk usage of a pod that has a storage limit.
pub(super) fn watch(pod_sync: &mut PodSync<'_>, pod: &Arc<Pod>) {
    if pod_sync.agent.directories.root.is_none()
        || pod_sync.view.containers.is_empty()
        || pod_sync.is_running(&Task::MeasureStorage)
    {
        return;
    }
    let of_volumes = volumes(pod).filter_map(|v| bytes(v.empty_dir.as_ref()?.size_limit.as_ref()?));
    if let Some(highest) = pod_limit(pod).or(of_volumes.max()) {
        let pod = pod.clone();
        pod_sync.spawn(
            Task::MeasureStorage,
            "the pod has a storage limit",
            |agent, _| async move {
                enforce(agent.storage_monitor(), &pod, highest).await;
            },
        );
    }
}

/// Frees the disk space of an evicted pod that has ended. Its logs stay. Returns true once that is
/// done.
pub(super) fn reclaim(pod_sync: &mut PodSync<'_>) -> bool {
    if pod_sync.worker.stage.is_reclaimed() {
        return true;
    }

    let view = pod_sync.view.clone();
    pod_sync.spawn(
        Task::Reclaim,
        "the pod was evicted",
        |agent, link| async move {
            let steps = async {
                crate::volumes::remove(
                    &*agent.runtime,
                    &agent.directories,
                    &agent.pods,
                    &view.pod_uid,
                    None,
                )
                .await?;
                for container in &view.containers {
                    let removed =
                        runtime_calls::write(&agent.env, agent.runtime.remove(&container.id));
                    removed.await.map_err(|e| e.to_string())?;
                }
                Ok::<(), String>(())
            };
            match steps.await {
                Ok(()) => link.send(Progress::Reclaimed),
                Err(e) => {
                    tracing::warn!(
                        pod = view.pod_uid,
                        "cannot free an evicted pod's storage: {e}"
                    );
                    agent.env.sleep(MEASURE_PERIOD).await;
                }
            }
        },
    );
    false
}

async fn enforce(monitor: StorageMonitor<'_>, pod: &Arc<Pod>, highest_limit: u64) {
    let uid = uid_of(pod);
    loop {
        monitor.env.sleep(MEASURE_PERIOD).await;
        let usage = disk_usage::measure(
            monitor.env,
            monitor.runtime,
            monitor.directories,
            pod,
            highest_limit,
        )
        .await;
        match usage.map(|usage| exceeded_limit(pod, &usage)) {
            Ok(None) => {}
            Ok(Some(message)) if is_critical(pod) => {
                let note = format!("{message}A critical pod is not evicted.");
                monitor
                    .events
                    .about_pod(pod, true, "StorageLimitExceeded", note);
            }
            Ok(Some(message)) => {
                monitor.events.about_pod(pod, true, EVICTED, &message);
                let termination = Termination {
                    reason: EVICTED.to_owned(),
                    message,
                    disruption: None,
                    grace: Some(EVICTION_GRACE_PERIOD),
                };
                return monitor.pods.request_termination(uid, termination);
            }
            Err(e) => tracing::warn!(pod = uid, "cannot measure the pod's storage: {e}"),
        }
    }
}

/// Returns the eviction message if a limit is exceeded.
fn exceeded_limit(pod: &Pod, usage: &PodDiskUsage) -> Option<String> {
    let of_volume = volumes(pod).find_map(|volume| {
        let (name, limit) = (
            &volume.name,
            volume.empty_dir.as_ref()?.size_limit.as_ref()?,
        );
        let used = usage.volumes.get(name).or(usage.memory_volumes.get(name))?;
        (used.bytes > bytes(limit)?).then(|| {
            format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit {:?}. ",
                limit.0
            )
        })
    });
    let of_pod = pod_limit(pod)
        .filter(|limit| usage.total().bytes > *limit)
        .map(|limit| {
            let Quantity(limit) = quantity::from_units(RESOURCE, limit.into());
            format!(
                "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
            )
        });
    let of_container = pod_containers(pod).iter().find_map(|c| {
        let limit = c
            .container
            .resources
            .as_ref()?
            .limits
            .as_ref()?
            .get(RESOURCE)?;
        let (name, used) = (c.name(), usage.containers.get(c.name())?);
        ((used.rootfs + used.logs).bytes > bytes(limit)?).then(|| {
            format!(
                "Container {name} exceeded its local ephemeral storage limit {:?}. ",
                limit.0
            )
        })
    });
    of_volume.or(of_pod).or(of_container)
}

fn pod_limit(pod: &Pod) -> Option<u64> {
    let limit = pod_totals(pod, Totals::SPEC, Side::Limits).remove(RESOURCE)?;
    u64::try_from(limit.to_whole())
        .ok()
        .filter(|bytes| *bytes > 0)
}

fn bytes(limit: &Quantity) -> Option<u64> {
    u64::try_from(whole(limit)?).ok().filter(|bytes| *bytes > 0)
}
