//! Writes a pod's status to the API, and deletes the pod once it has terminated.
//!
//! Source: `pkg/kubelet/status/status_manager.go`.

use super::pod_sync::PodSync;
use crate::{
    agent::{api::ApiServer, pod_manager::PodManager},
    error::describe,
    lifecycle::{
        pacing::Report,
        status::{has_status, set_transition_times, status_patch},
        task::Task,
    },
    spec::environment::namespace,
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::{
    Resource,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    core::Request,
};
use luthier_env::{Env, WallTime, lock};
use luthier_kube::{ApiError, key_of, version_of};
use serde::Deserialize;
use serde_json::json;
use std::{sync::Arc, time::Duration};

/// The maximum time to wait for the cache to reflect a write.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a failed write is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay before a deletion that the API server has accepted is sent again.
const REPEAT_DELETE_DELAY: Duration = Duration::from_secs(30);

/// The state of a pod's status in the API.
pub(super) enum StatusSync {
    /// The API has the current status.
    Synced,
    /// A write is in flight.
    InFlight,
    /// The write is held back. Sync again after this time.
    Delayed(Duration),
}

impl StatusSync {
    pub(super) fn delay(&self) -> Option<Duration> {
        match self {
            Self::Delayed(delay) => Some(*delay),
            Self::Synced | Self::InFlight => None,
        }
    }
}

/// Writes the status if it differs from that in the API.
///
/// At most one write per pod is in flight, and changes in the meantime go into the next. A write
/// that still waits for its turn takes them along. So the API gets the newest state, and a pod's
/// writes never queue up.
///
/// [`pacing`](crate::lifecycle::pacing) decides whether the write waits.
pub(super) fn status(
    pod_sync: &PodSync<'_>,
    pod: &Arc<Pod>,
    mut status: PodStatus,
    is_replacing: bool,
    now: WallTime,
) -> StatusSync {
    set_transition_times(pod, &mut status, now);
    if has_status(pod.status.as_ref(), &status) {
        lock(&pod_sync.state.pacing).end_status_delay();
        let mut writes = lock(&pod_sync.state.status);
        writes.queued = None;
        writes.sent.take_if(|sent| sent.1 <= version_of(&**pod));
        drop(writes);

        if pod.metadata.deletion_timestamp.is_none() {
            pod_sync
                .state
                .record(&pod_sync.agent.env, "pod-status", None);
        }
        return StatusSync::Synced;
    }
    let pods = &pod_sync.agent.pods;
    if pods.is_static_uid(&pod_sync.view.pod_uid) {
        let counters = &pod_sync.agent.node_state.counters;
        counters.count_terminations(&[pod.status.as_ref()], &status);
        pods.update_static(key_of(&**pod), |pod| pod.status = Some(status));
        return StatusSync::InFlight;
    }
    if pod_sync.is_writing {
        let mut writes = lock(&pod_sync.state.status);
        if let Some(queued) = writes.queued.as_deref_mut().filter(|_| !is_replacing) {
            status.start_time = queued.0.start_time.take().or(status.start_time);
            *queued = (status, pod.clone());
        }
        return StatusSync::InFlight;
    }

    // The API stores a normalized form. At another version, another client may have overwritten the
    // status, as the node lifecycle controller does.
    if let Some((sent, at)) = lock(&pod_sync.state.status).sent.as_deref()
        && *sent == status
        && *at == version_of(&**pod)
    {
        return StatusSync::Synced;
    }

    if let Some(delay) = hold_back(pod_sync, pod, &status, is_replacing) {
        return StatusSync::Delayed(delay);
    }
    lock(&pod_sync.state.status).queued = Some(Box::new((status, pod.clone())));
    pod_sync.spawn(
        Task::WriteStatus,
        "the status has changed",
        |agent, state| async move {
            let turn = agent.pods.writes.turn().await;
            let queued = lock(&state.status).queued.take();
            let Some((status, pod)) = queued.map(|queued| *queued) else {
                return; // the API has the status by now, or the pod is gone
            };
            let written = write_status(agent.api(), &pod, &status).await;
            drop(turn);

            match written {
                Ok(version) => {
                    let sent = lock(&state.status).sent.as_ref().map(|sent| sent.0.clone());
                    let earlier = [pod.status.as_ref(), sent.as_ref()];
                    agent
                        .node_state
                        .counters
                        .count_terminations(&earlier, &status);
                    lock(&state.status).sent = Some(Box::new((status, version)));
                    state.record(&agent.env, "pod-status", None);
                    until_cached(&agent.env, &agent.pods, version).await;

                    // After a restore that kept the revisions, the cache is at a later version until
                    // it lists again, and still lacks this write.
                    let cached = agent.pods.api.get(&key_of(&*pod));
                    let is_unchanged =
                        cached.is_some_and(|cached| version_of(&*cached) == version_of(&*pod));
                    if is_unchanged && version != version_of(&*pod) {
                        agent.env.sleep(RETRY_DELAY).await;
                    }
                }
                Err(e) if e.is_not_found() || e.is_conflict() => {
                    // The pod was deleted or replaced. The cache will reflect that shortly.
                    agent.env.sleep(Duration::from_millis(100)).await;
                }
                Err(e) => {
                    state.record(&agent.env, "pod-status", Some(&describe(&e)));
                    agent.env.sleep(RETRY_DELAY).await;
                }
            }
        },
    );
    StatusSync::InFlight
}

/// Returns the time for which a changed status waits.
fn hold_back(
    pod_sync: &PodSync<'_>,
    pod: &Pod,
    status: &PodStatus,
    is_replacing: bool,
) -> Option<Duration> {
    let stage = lock(&pod_sync.state.stage).clone();
    let devices = &pod_sync.agent.pods.config.devices;
    let report = Report {
        pod,
        status,
        stage: &stage,
        is_replacing,
        awaits_devices: pod_sync.view.sandboxes.is_empty()
            && !devices.managed_resources(pod).is_empty(),
        has_backlog: pod_sync.agent.pods.writes.has_backlog(),
    };

    let now = pod_sync.agent.env.now();
    let mut pacing = lock(&pod_sync.state.pacing);
    let delay = pacing.status_delay(report, |task| pod_sync.is_running(task), now);
    if delay.is_none() {
        pacing.end_status_delay();
    }
    delay
}

/// Patches a pod's status, and returns its new resource version.
pub(super) async fn write_status(
    api: ApiServer<'_>,
    pod: &Pod,
    status: &PodStatus,
) -> kube::Result<u64> {
    /// The part of the response that is needed. Decoding the whole pod costs as much as the write.
    #[derive(Deserialize)]
    struct Written {
        metadata: Version,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Version {
        #[serde(default)]
        resource_version: String,
    }

    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let mut patch = json!({"metadata": {"uid": pod.metadata.uid}});
    patch["status"] = status_patch(pod.status.as_ref(), status); // `json!` would copy it
    let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
    let request = requests_for(pod).patch_subresource("status", name, &params, &patch);
    let request = request.map_err(kube::Error::BuildRequest)?;
    let written: Written = api.call(api.client.request(request)).await?;
    Ok(written.metadata.resource_version.parse().unwrap_or(0))
}

/// Returns the builder of requests for the pods in the namespace of `pod`.
fn requests_for(pod: &Pod) -> Request {
    Request::new(Pod::url_path(&(), Some(namespace(pod))))
}

/// Waits a limited time for the cache of pods to have a write.
pub(super) async fn until_cached(env: &Env, pods: &PodManager, version: u64) {
    let observed = pods.api.observed(version);
    let _ = env.timeout(CACHE_SYNC_TIMEOUT, observed).await;
}

/// Deletes exactly this pod without a grace period. It is no error if the pod is gone.
pub(super) async fn delete_now(api: ApiServer<'_>, pod: &Pod) -> kube::Result<()> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let same = Preconditions {
        uid: pod.metadata.uid.clone(),
        resource_version: None,
    };
    let now = DeleteParams::default().grace_period(0).preconditions(same);
    let request = requests_for(pod).delete(name, &now);
    let request = request.map_err(kube::Error::BuildRequest)?;
    match api.call(api.client.request_text(request)).await {
        Err(e) if !e.is_not_found() => Err(e),
        _ => Ok(()),
    }
}

/// Removes a terminating pod from the API, once its containers have stopped.
///
/// A pod that stays in the cache is deleted again after a pause: the watch may only be stale, but
/// a restore of the store may also have undone the deletion.
pub(super) fn delete(pod_sync: &PodSync<'_>, pod: &Arc<Pod>) {
    let pods = &pod_sync.agent.pods;
    if pods.is_static_uid(&pod_sync.view.pod_uid) {
        return pods.statics.remove(&key_of(&**pod));
    }

    let has_finalizers = pod.metadata.finalizers.iter().any(|all| !all.is_empty());
    if has_finalizers && pod.metadata.deletion_grace_period_seconds == Some(0) {
        return; // the API server removes it with its last finalizer
    }

    let pod = pod.clone();
    pod_sync.spawn(
        Task::Delete,
        "nothing of the pod runs",
        |agent, state| async move {
            let turn = agent.pods.writes.turn().await;
            let deleted = delete_now(agent.api(), &pod).await;
            drop(turn);

            match deleted {
                Ok(()) => agent.env.sleep(REPEAT_DELETE_DELAY).await,
                // Another pod has the name, or the request lost a race with other writes.
                Err(e) if e.is_conflict() => agent.env.sleep(RETRY_DELAY).await,
                Err(e) => {
                    let cause = format!("cannot delete the pod: {}", describe(&e));
                    state.record(&agent.env, "pod-status", Some(&cause));
                    agent.env.sleep(RETRY_DELAY).await;
                }
            }
        },
    );
}
