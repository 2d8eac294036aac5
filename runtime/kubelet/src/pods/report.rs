//! Writes a pod's status to the API, and deletes the pod once it has terminated.
//!
//! Source: `pkg/kubelet/status/status_manager.go`.

use super::{
    pod_sync::PodSync,
    worker::{Activity, Progress, TaskLink},
};
use crate::{
    agent::{Agent, api::ApiServer, pod_manager::PodManager},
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
use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

/// The maximum time to wait for the cache to reflect a write.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a failed write is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay before a deletion that the API server has accepted is sent again.
const REPEAT_DELETE_DELAY: Duration = Duration::from_secs(30);

/// The statuses on their way to the API.
#[derive(Debug, Default)]
pub(super) struct StatusWrites {
    /// The input of the task that waits for its turn to write.
    queued: Weak<QueuedStatus>,
    /// The last write, until the cache shows it.
    pub(super) sent: Option<Box<SentStatus>>,
}

/// A status and the version of the pod that it patches. The worker can replace or withdraw them
/// until the writing task takes them.
type QueuedStatus = Mutex<Option<Box<(PodStatus, Arc<Pod>)>>>;

#[derive(Debug)]
pub(super) struct SentStatus {
    status: PodStatus,
    /// The pod's resourceVersion after the write.
    version: u64,
}

impl StatusWrites {
    /// Cancels a write that still waits for its turn.
    pub(super) fn withdraw(&mut self) {
        if let Some(queued) = std::mem::take(&mut self.queued).upgrade() {
            *lock(&queued) = None;
        }
    }

    /// Gives a newer status to a write that still waits for its turn.
    fn amend(&self, mut status: PodStatus, pod: &Arc<Pod>) {
        if let Some(queued) = self.queued.upgrade()
            && let Some(queued) = lock(&queued).as_deref_mut()
        {
            status.start_time = queued.0.start_time.take().or(status.start_time);
            *queued = (status, pod.clone());
        }
    }
}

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
    pod_sync: &mut PodSync<'_>,
    pod: &Arc<Pod>,
    mut status: PodStatus,
    is_replacing: bool,
    now: WallTime,
) -> StatusSync {
    set_transition_times(pod, &mut status, now);
    if has_status(pod.status.as_ref(), &status) {
        let worker = &mut *pod_sync.worker;
        worker.pacing.end_status_delay();
        worker.status.withdraw();
        worker
            .status
            .sent
            .take_if(|sent| sent.version <= version_of(&**pod));

        if pod.metadata.deletion_timestamp.is_none() {
            worker.record(&pod_sync.agent.env, Activity::Status, None);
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
    if pod_sync.underway.status_write {
        if !is_replacing {
            pod_sync.worker.status.amend(status, pod);
        }
        return StatusSync::InFlight;
    }

    // The API stores a normalized form. At another version, another client may have overwritten the
    // status, as the node lifecycle controller does.
    if let Some(sent) = &pod_sync.worker.status.sent
        && sent.status == status
        && sent.version == version_of(&**pod)
    {
        return StatusSync::Synced;
    }

    if let Some(delay) = hold_back(pod_sync, pod, &status, is_replacing) {
        return StatusSync::Delayed(delay);
    }
    let writes = &mut pod_sync.worker.status;
    let queued = Arc::new(Mutex::new(Some(Box::new((status, pod.clone())))));
    writes.queued = Arc::downgrade(&queued);
    let previous = writes.sent.as_ref().map(|sent| sent.status.clone());
    pod_sync.spawn(
        Task::WriteStatus,
        "the status has changed",
        |agent, link| async move { write_queued(&agent, &link, &queued, previous.as_ref()).await },
    );
    StatusSync::InFlight
}

/// Writes the status that is `queued` when its turn comes, and waits until the cache has it. The
/// cache may still lack the `previous` one.
async fn write_queued(
    agent: &Agent,
    link: &TaskLink,
    queued: &QueuedStatus,
    previous: Option<&PodStatus>,
) {
    let turn = agent.pods.writes.turn().await;
    let Some((status, pod)) = lock(queued).take().map(|queued| *queued) else {
        return; // the API has the status by now, or the pod is gone
    };
    let written = write_status(agent.api(), &pod, &status).await;
    drop(turn);

    let version = match written {
        Ok(version) => version,
        Err(e) if e.is_not_found() || e.is_conflict() => {
            // The pod was deleted or replaced. The cache will reflect that shortly.
            return agent.env.sleep(Duration::from_millis(100)).await;
        }
        Err(e) => {
            link.report_failure(Activity::Status, describe(&e));
            return agent.env.sleep(RETRY_DELAY).await;
        }
    };

    let counters = &agent.node_state.counters;
    counters.count_terminations(&[pod.status.as_ref(), previous], &status);
    link.send(Progress::StatusWritten(Box::new(SentStatus {
        status,
        version,
    })));
    until_cached(&agent.env, &agent.pods, version).await;

    // After a restore that kept the revisions, the cache is at a later version until it lists
    // again, and still lacks this write.
    let cached = agent.pods.api.get(&key_of(&*pod));
    let is_unchanged = cached.is_some_and(|cached| version_of(&*cached) == version_of(&*pod));
    if is_unchanged && version != version_of(&*pod) {
        agent.env.sleep(RETRY_DELAY).await;
    }
}

/// Returns the time for which a changed status waits.
fn hold_back(
    pod_sync: &mut PodSync<'_>,
    pod: &Pod,
    status: &PodStatus,
    is_replacing: bool,
) -> Option<Duration> {
    let devices = &pod_sync.agent.pods.config.devices;
    let report = Report {
        pod,
        status,
        stage: &pod_sync.worker.stage,
        is_replacing,
        awaits_devices: pod_sync.view.sandboxes.is_empty()
            && !devices.managed_resources(pod).is_empty(),
        has_backlog: pod_sync.agent.pods.writes.has_backlog(),
    };

    let now = pod_sync.agent.env.now();
    let cx = pod_sync.cx;
    let pacing = &mut pod_sync.worker.pacing;
    let delay = pacing.status_delay(report, |task| cx.running(&task.name()), now);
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
pub(super) fn delete(pod_sync: &mut PodSync<'_>, pod: &Arc<Pod>) {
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
        |agent, link| async move {
            let turn = agent.pods.writes.turn().await;
            let deleted = delete_now(agent.api(), &pod).await;
            drop(turn);

            match deleted {
                Ok(()) => agent.env.sleep(REPEAT_DELETE_DELAY).await,
                // Another pod has the name, or the request lost a race with other writes.
                Err(e) if e.is_conflict() => agent.env.sleep(RETRY_DELAY).await,
                Err(e) => {
                    let cause = format!("cannot delete the pod: {}", describe(&e));
                    link.report_failure(Activity::Status, cause);
                    agent.env.sleep(RETRY_DELAY).await;
                }
            }
        },
    );
}
