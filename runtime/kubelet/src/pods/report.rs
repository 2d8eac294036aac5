//! Writes a pod's status to the API, and deletes the pod once it has terminated.
//!
//! Source: `pkg/kubelet/status/status_manager.go`.

use super::pod_sync::PodSync;
use crate::{
    agent::{api::ApiServer, pod_manager::PodManager, worker_state::Progress},
    error::describe,
    lifecycle::status::{RESTARTING_ALL, has_status, set_transition_times, status_patch},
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

/// The time for which minor changes are batched, for each pod that the node is setting up or
/// tearing down. In a burst, writes of intermediate states would slow down the pods themselves.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
const MAX_BATCH_PERIOD: Duration = Duration::from_secs(2);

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
    /// The write is delayed for batching. Sync again after this time.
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
/// Kubernetes replaces a container whose spec changed within one sync, and never reports the gap.
/// So while the pod `is_replacing` one, even its readiness is batched.
pub(super) fn status(
    pod_sync: &PodSync<'_>,
    pod: &Arc<Pod>,
    mut status: PodStatus,
    is_replacing: bool,
    now: WallTime,
) -> StatusSync {
    set_transition_times(pod, &mut status, now);
    if has_status(pod.status.as_ref(), &status) {
        let mut state = lock(&pod_sync.state);
        state.stale = None;
        state.queued = None;
        state.sent.take_if(|sent| sent.1 <= version_of(&**pod));
        if pod.metadata.deletion_timestamp.is_none() {
            state.record(&pod_sync.agent.env, "pod-status", None);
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
    if pod_sync.cx.running("status") {
        let mut state = lock(&pod_sync.state);
        if let Some(queued) = state.queued.as_deref_mut().filter(|_| !is_replacing) {
            status.start_time = queued.0.start_time.take().or(status.start_time);
            *queued = (status, pod.clone());
        }
        return StatusSync::InFlight;
    }
    {
        let mut state = lock(&pod_sync.state);
        // The API stores a normalized form. At another version, another client may have overwritten
        // the status, as the node lifecycle controller does.
        if let Some((sent, at)) = state.sent.as_deref()
            && *sent == status
            && *at == version_of(&**pod)
        {
            return StatusSync::Synced;
        }

        // Most deleted pods end at once, and the final status follows when the sandbox has stopped.
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        let is_ending = is_deleted && pod_sync.cx.running("sandbox");
        let awaits_exit = is_deleted && !changes_containers(pod, &status);
        let period = if is_replacing || is_ending || awaits_exit {
            MAX_BATCH_PERIOD
        } else {
            BATCH_PERIOD * (Arc::strong_count(&pods.busy) as u32 - 1).max(1)
        };

        let now = pod_sync.agent.env.now();
        let until = *state.stale.get_or_insert(now) + period.min(MAX_BATCH_PERIOD);
        let is_urgent = state.progress >= Progress::Ended
            || (!is_replacing && !is_ending && changes_phase_or_readiness(pod, &status));
        if now < until && !is_urgent {
            return StatusSync::Delayed(until - now);
        }
        state.stale = None;
        state.queued = Some(Box::new((status, pod.clone())));
    }
    pod_sync.spawn(
        "status",
        "the status has changed",
        |agent, state| async move {
            let turn = agent.pods.writes.turn().await;
            let queued = lock(&state).queued.take();
            let Some((status, pod)) = queued.map(|queued| *queued) else {
                return; // the API has the status by now, or the pod is gone
            };
            let written = write_status(agent.api(), &pod, &status).await;
            drop(turn);

            match written {
                Ok(version) => {
                    let sent = lock(&state).sent.as_ref().map(|sent| sent.0.clone());
                    let earlier = [pod.status.as_ref(), sent.as_ref()];
                    agent
                        .node_state
                        .counters
                        .count_terminations(&earlier, &status);
                    lock(&state).sent = Some(Box::new((status, version)));
                    lock(&state).record(&agent.env, "pod-status", None);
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
                    lock(&state).record(&agent.env, "pod-status", Some(&describe(&e)));
                    agent.env.sleep(RETRY_DELAY).await;
                }
            }
        },
    );
    StatusSync::InFlight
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

fn changes_containers(pod: &Pod, new: &PodStatus) -> bool {
    pod.status.as_ref().is_none_or(|old| {
        old.container_statuses != new.container_statuses
            || old.init_container_statuses != new.init_container_statuses
            || old.ephemeral_container_statuses != new.ephemeral_container_statuses
    })
}

fn changes_phase_or_readiness(pod: &Pod, new: &PodStatus) -> bool {
    let old = pod.status.as_ref();
    let phase = old.and_then(|s| s.phase.as_deref()).unwrap_or("Pending");
    new.phase.as_deref() != Some(phase)
        || ["Ready", RESTARTING_ALL]
            .into_iter()
            .any(|type_| old.is_some_and(|old| is_true(old, type_)) != is_true(new, type_))
}

fn is_true(status: &PodStatus, type_: &str) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|c| c.type_ == type_ && c.status == "True")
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
        "delete",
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
                    lock(&state).record(&agent.env, "pod-status", Some(&cause));
                    agent.env.sleep(RETRY_DELAY).await;
                }
            }
        },
    );
}
