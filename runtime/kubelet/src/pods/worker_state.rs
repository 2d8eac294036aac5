//! The in-memory state of one pod's worker.

use super::{Termination, admit::Admission, resize::Resize};
pub(super) use crate::locks::lock;
use crate::{
    actions::{PodSyncState, StatusReason},
    agent::Agent,
    fetch::Fetched,
    probe::{ProbeType, ProbeWorker},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use luthier_env::{Check, Impact, MonotonicTime};
use luthier_runtime::{ContainerId, ContainerStatus};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// The state of a pod that is kept between syncs.
///
/// A restarted agent starts without it, and loses only image back-offs and the probes' counts of
/// consecutive results.
#[derive(Debug, Default)]
pub(super) struct PodWorkerState {
    /// The last version of the pod seen in the API.
    pub(super) pod: Option<Arc<Pod>>,
    pub(super) admission: Admission,
    /// The generation whose spec this agent admitted.
    pub(super) admitted_generation: Option<i64>,
    /// The reason for which this agent has rejected the pod.
    pub(super) verdict: Option<StatusReason>,
    pub(super) termination: Option<Termination>,
    /// Whether the containers and the sandbox have stopped for good.
    pub(super) ended: bool,
    /// Whether this agent has released the network and the volumes since then.
    pub(super) torn_down: bool,
    /// Whether the volumes and containers of the evicted pod were removed.
    pub(super) reclaimed: bool,
    /// The containers as they were before that.
    pub(super) final_containers: Option<Vec<ContainerStatus>>,
    /// Whether all of the above is done, and the final status is written.
    pub(super) settled: bool,
    /// The containers that were stopped because their spec changed.
    pub(super) changed: BTreeSet<ContainerId>,
    /// The image of the last attempt to start each container, by container name.
    pub(super) tried_images: BTreeMap<String, String>,
    pub(super) resize: Resize,
    pub(super) sync_state: PodSyncState,
    /// The number of runtime notices already recorded as events, by container.
    pub(super) notices: BTreeMap<ContainerId, usize>,
    /// The health checks that the pod is failing, by name.
    failing: BTreeMap<&'static str, Check>,
    /// The addresses of the last sandbox that had a network. They stay in the status after it
    /// stops.
    pub(super) addresses: Option<Vec<IpAddr>>,
    /// The time by which all containers of a terminating pod must have exited.
    pub(super) deadline: Option<MonotonicTime>,
    /// The containers that are being stopped, with their deadlines.
    pub(super) stopping: BTreeMap<ContainerId, MonotonicTime>,
    /// By container name, the attempt whose postStart hook has not succeeded.
    pub(super) post_start_pending: BTreeMap<String, u32>,
    pub(super) probe_workers: BTreeMap<(ContainerId, ProbeType), ProbeWorker>,
    /// The termination messages of exited containers.
    pub(super) messages: BTreeMap<ContainerId, String>,
    /// The containers whose back-off was recorded as an event.
    pub(super) back_off_reported: BTreeSet<ContainerId>,
    /// The status that was last written, and the pod's resource version after that write.
    pub(super) sent: Option<(PodStatus, u64)>,
    /// Whether the API server has accepted the final deletion, or no longer has the pod.
    pub(super) delete_accepted: bool,
    /// The time since which the status in the API has been out of date.
    pub(super) stale: Option<MonotonicTime>,
    /// The objects from which containers last got their environment.
    pub(super) environment: Option<Arc<Fetched>>,
    /// Whether this agent has set up all volumes.
    pub(super) mounted: bool,
    /// `None` until this agent has written the files of the volumes.
    pub(super) refreshed: Option<Refreshed>,
    /// Notified when mounted files may be out of date.
    pub(super) files_changed: Arc<Notify>,
    /// Whether the event for an unsupported pod was recorded.
    pub(super) refused: bool,
    /// The retry time and the current back-off after a sandbox, network or volume failure.
    pub(super) setup_back_off: Option<(MonotonicTime, Duration)>,
    /// Whether the pod's files were removed from disk.
    pub(super) clean: bool,
}

/// The inputs of the last update of a pod's volumes.
#[derive(Debug)]
pub(super) struct Refreshed {
    pub(super) fetched: Arc<Fetched>,
    pub(super) generation: Option<i64>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) annotations: Option<BTreeMap<String, String>>,
}

impl PodWorkerState {
    /// Records the outcome of an activity. One that keeps failing is logged, and fails the node's
    /// advisory health check `name`.
    pub(super) fn record(&mut self, agent: &Agent, name: &'static str, failure: Option<&str>) {
        let Some(cause) = failure else {
            return self.failing.remove(name).iter().for_each(Check::passed);
        };
        let check = self.failing.entry(name).or_insert_with(|| {
            let subject = self.pod.as_deref().map(crate::actions::format_pod);
            agent
                .env
                .check(name, subject.unwrap_or_default(), Impact::Advisory)
        });
        check.failed(cause);
    }

    pub(super) fn is_failing(&self, name: &str) -> bool {
        self.failing.contains_key(name)
    }

    /// Withdraws the failures of activities that end with the pod.
    pub(super) fn withdraw_failures(&mut self) {
        self.failing
            .retain(|name, _| ["pod-status", "pod-teardown"].contains(name));
    }

    /// Records a failed pod setup. The back-off starts at 1 s and doubles up to 30 s.
    pub(super) fn failed(&mut self, now: MonotonicTime) {
        let wait = self
            .setup_back_off
            .map_or(Duration::from_secs(1), |(_, w)| {
                (w * 2).min(Duration::from_secs(30))
            });
        self.setup_back_off = Some((now + wait, wait));
    }
}
