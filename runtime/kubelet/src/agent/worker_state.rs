//! The in-memory state of one pod's worker.

use crate::{
    agent::{pod_timings::PodTimings, watches::Source},
    lifecycle::{
        actions::PodSyncState,
        probe_schedule::{ProbeType, ProbeWorker},
        record::Termination,
        stops::StopAction,
    },
    spec::{
        api_objects::{Fetched, Token},
        is_terminal, needed_images,
        rejection::Rejection,
    },
};
use k8s_openapi::{
    api::core::v1::{Node, Pod, PodStatus, ResourceClaim, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_env::{Check, Env, Impact, MonotonicTime};
use luthier_kube::version_of;
use luthier_runtime::{ContainerId, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// The caches of a pod's worker, and the progress of its child tasks.
///
/// Decisions are in the pod's record. A restarted agent starts without this state, and loses only
/// image back-offs and the probes' counts of consecutive results.
#[derive(Debug, Default)]
pub(crate) struct PodWorkerState {
    /// The last version of the pod seen in the API, unless the worker rests.
    pub(crate) pod: Option<Arc<Pod>>,
    /// The resourceVersion that the cache has delivered last, until it delivers a deletion.
    pub(crate) delivered: Option<u64>,
    pub(crate) rest: Option<Rest>,
    pub(crate) admission: Admission,
    /// The generation whose spec this agent admitted.
    pub(crate) admitted_generation: Option<i64>,
    /// The request to fail the pod.
    pub(crate) termination: Option<Termination>,
    pub(crate) progress: Progress,
    pub(crate) cleanup: Cleanup,
    /// The image of the failed attempt to start each container, by container name.
    pub(crate) tried_images: BTreeMap<String, String>,
    pub(crate) resize: Resize,
    pub(crate) sync_state: PodSyncState,
    /// The number of runtime notices already recorded as events, by container.
    pub(crate) notices: BTreeMap<ContainerId, usize>,
    /// The health checks that the pod is failing, by name.
    failing: BTreeMap<&'static str, Check>,
    /// The addresses of the last sandbox that had a network. They stay in the status after it
    /// stops.
    pub(crate) addresses: Option<Vec<IpAddr>>,
    /// The stops that are under way.
    pub(crate) stops: Vec<StopAction>,
    pub(crate) probe_workers: BTreeMap<(ContainerId, ProbeType), ProbeWorker>,
    /// `None` if the node records no metrics.
    pub(crate) timings: Option<Box<PodTimings>>,
    /// The termination messages of exited containers.
    pub(crate) messages: BTreeMap<ContainerId, String>,
    /// The containers whose back-off was recorded as an event.
    pub(crate) back_off_reported: BTreeSet<ContainerId>,
    /// The status whose write waits for its turn, and the version of the pod that it patches.
    pub(crate) queued: Option<Box<(PodStatus, Arc<Pod>)>>,
    /// The status that was last written, and the pod's resource version after that write, until the
    /// cache shows both.
    pub(crate) sent: Option<Box<(PodStatus, u64)>>,
    /// The time since which the status in the API has been out of date.
    pub(crate) stale: Option<MonotonicTime>,
    /// The time until which the steps of the pod's first setup are neither synced nor reported.
    pub(crate) quiet_setup_until: Option<MonotonicTime>,
    /// The brief child task that was started last, and the time until which syncs wait for it.
    pub(crate) awaited_task: Option<(&'static str, MonotonicTime)>,
    /// The objects from which containers last got their environment.
    pub(crate) environment: Option<Arc<Fetched>>,
    /// Whether this agent has set up all volumes.
    pub(crate) mounted: bool,
    /// `None` until this agent has written the files of the volumes.
    pub(crate) refreshed: Option<Refreshed>,
    /// Notified when mounted files may be out of date.
    pub(crate) files_changed: Arc<Notify>,
    /// Whether the event for an unsupported pod was recorded.
    pub(crate) refused: bool,
    /// The retry time and the current back-off after a sandbox, network or volume failure.
    pub(crate) setup_back_off: Option<(MonotonicTime, Duration)>,
}

/// The state of a worker that has nothing to do and has let go of its pod, so that a shared cache
/// can store it compactly.
///
/// A worker rests only at the version that was delivered last. So that version is either still in
/// the cache, or arrives as the old state in the next delta, also if the pod is deleted.
#[derive(Debug)]
pub(crate) struct Rest {
    /// The images that the pod needs.
    pub(crate) images: Box<[String]>,
}

/// The milestones of a pod's end that other parts of the kubelet wait for.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    #[default]
    Live,
    Ending,
    /// The containers and the sandbox have stopped.
    Ended,
    /// The final status is written, and the storage of an evicted pod is freed.
    Settled,
}

/// The last step that this agent has taken to free an ended pod's resources. Each is idempotent.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cleanup {
    #[default]
    Pending,
    /// The network and the mounts are released.
    TornDown,
    /// The volumes and containers of an evicted pod are removed.
    Reclaimed,
    /// All of the pod's files are removed.
    Removed,
}

/// The inputs of the last update of a pod's volumes.
#[derive(Debug)]
pub(crate) struct Refreshed {
    /// The resourceVersion of each mounted object that exists.
    pub(crate) versions: Vec<(Source, String)>,
    /// The tokens, by the volume's name and the path in it. The text is empty if a simulated volume
    /// has it.
    pub(crate) tokens: Vec<((String, String), Token)>,
    /// Whether the pod has changed since, in a field that a volume can show.
    pub(crate) is_outdated: bool,
}

impl Refreshed {
    /// Returns the resourceVersion of an object, empty if it does not exist.
    pub(crate) fn version(&self, source: &Source) -> &str {
        let found = self.versions.iter().find(|(known, _)| known == source);
        found.map_or("", |(_, version)| version)
    }
}

impl PodWorkerState {
    /// Returns whether the pod has neither been rejected nor ended.
    pub(crate) fn is_active(&self) -> bool {
        self.progress < Progress::Ended
            && !matches!(self.admission, Admission::Rejected(..))
            && !self.pod.as_deref().is_some_and(is_terminal)
    }

    /// Returns whether `pod` is the version that the cache has delivered last.
    pub(crate) fn is_delivered(&self, pod: &Pod) -> bool {
        self.delivered == Some(version_of(pod))
    }

    /// Lets go of `pod`, the version just synced, unless it is needed or could not be regained.
    pub(crate) fn try_rest(&mut self, pod: &Arc<Pod>) {
        let is_held = |held: &Option<Arc<Pod>>| held.as_ref().is_some_and(|p| Arc::ptr_eq(p, pod));
        let is_steady = match self.progress {
            Progress::Live => !is_terminal(pod) && self.probe_workers.is_empty(),
            Progress::Ending | Progress::Ended => false,
            Progress::Settled => true,
        };
        if is_steady
            && self.is_delivered(pod)
            && is_held(&self.pod)
            && is_held(&self.resize.allocated)
        {
            let images = needed_images(pod).into();
            self.rest = Some(Rest { images });
            self.pod = None;
            self.resize.allocated = None;
        }
    }

    /// Ends a rest. `pod` must be the version at which it began.
    pub(crate) fn wake(&mut self, pod: &Arc<Pod>) {
        if self.rest.take().is_some() {
            self.pod = Some(pod.clone());
            self.resize.allocated = Some(pod.clone());
        }
    }

    /// Ends a rest if `current` is the version at which it began. Returns false if it goes on.
    pub(crate) fn try_wake(&mut self, current: Option<&Arc<Pod>>) -> bool {
        if let Some(pod) = current.filter(|pod| self.is_delivered(pod)) {
            self.wake(pod);
        }
        self.rest.is_none()
    }

    /// Requests an update of the volumes, because the pod has changed.
    pub(crate) fn outdate_files(&mut self) {
        if let Some(refreshed) = &mut self.refreshed {
            refreshed.is_outdated = true;
        }
        self.files_changed.notify_one();
    }

    /// Records the outcome of an activity. One that keeps failing is logged, and fails the node's
    /// advisory health check `name`.
    pub(crate) fn record(&mut self, env: &Env, name: &'static str, failure: Option<&str>) {
        let pod = self.pod.clone();
        self.record_about(env, pod.as_deref(), name, failure);
    }

    /// Does the same as [`record`](Self::record), for an activity that goes on during a rest.
    pub(crate) fn record_about(
        &mut self,
        env: &Env,
        pod: Option<&Pod>,
        name: &'static str,
        failure: Option<&str>,
    ) {
        let Some(cause) = failure else {
            return self.failing.remove(name).iter().for_each(Check::passed);
        };
        let check = self.failing.entry(name).or_insert_with(|| {
            let subject = pod.map(crate::lifecycle::actions::format_pod);
            env.check(name, subject.unwrap_or_default(), Impact::Advisory)
        });
        check.failed(cause);
    }

    pub(crate) fn is_failing(&self, name: &str) -> bool {
        self.failing.contains_key(name)
    }

    /// Withdraws the failures of activities that end with the pod.
    pub(crate) fn withdraw_failures(&mut self) {
        self.failing
            .retain(|name, _| ["pod-record", "pod-status", "pod-teardown"].contains(name));
    }

    /// Records a failed pod setup. The back-off starts at 1 s and doubles up to 30 s.
    pub(crate) fn failed(&mut self, now: MonotonicTime) {
        let wait = self
            .setup_back_off
            .map_or(Duration::from_secs(1), |(_, w)| {
                (w * 2).min(Duration::from_secs(30))
            });
        self.setup_back_off = Some((now + wait, wait));
    }
}

/// The progress of a pod's admission.
#[derive(Clone, Debug, Default)]
pub(crate) enum Admission {
    #[default]
    New,
    /// The spec is acceptable. Holds the Node once it was read to confirm a rejection.
    Placing(Option<Arc<Node>>),
    /// The pod fails at this time.
    Rejected(Box<Termination>, MonotonicTime),
    Admitted,
}

pub(crate) type Requirements = Option<ResourceRequirements>;

/// The resize state of one pod.
#[derive(Debug, Default)]
pub(crate) struct Resize {
    /// A version of the pod whose resources are allocated.
    pub(crate) allocated: Option<Arc<Pod>>,
    /// Its CPU request if it is Burstable, else 0.
    pub(crate) burstable_millicores: i128,
    /// The resources in force, for each container.
    in_force: Vec<InForce>,
    pub(crate) sandbox: SandboxInForce,
    /// The generation whose resources are allocated but not yet in force.
    pub(crate) started: Option<i64>,
    /// The reason that the desired resources are not allocated.
    pub(crate) pending: Option<Rejection>,
    /// The error that keeps the allocated resources from being in force, and the time to retry.
    pub(crate) error: Option<(String, MonotonicTime)>,
}

impl Resize {
    pub(crate) fn in_force(&self, container: &str) -> Option<&InForce> {
        self.in_force.iter().find(|known| known.name == container)
    }

    pub(crate) fn set_in_force(&mut self, in_force: InForce) {
        self.in_force.retain(|known| known.name != in_force.name);
        self.in_force.reserve_exact(1); // most pods have one container
        self.in_force.push(in_force);
    }
}

/// [`Requirements`] with lists in place of maps, the smallest of which has room for eleven entries.
#[derive(Debug, Default)]
pub(crate) struct StoredRequirements(Option<Box<RequirementLists>>);

#[derive(Debug)]
struct RequirementLists {
    claims: Option<Vec<ResourceClaim>>,
    limits: Option<Box<[(String, Quantity)]>>,
    requests: Option<Box<[(String, Quantity)]>>,
}

impl StoredRequirements {
    pub(crate) fn new(requirements: &Requirements) -> Self {
        Self(requirements.clone().map(|all| {
            Box::new(RequirementLists {
                claims: all.claims,
                limits: all.limits.map(Box::from_iter),
                requests: all.requests.map(Box::from_iter),
            })
        }))
    }

    pub(crate) fn get(&self) -> Requirements {
        let lists = self.0.as_ref()?;
        let to_map = |list: &[(String, Quantity)]| list.iter().cloned().collect();
        Some(ResourceRequirements {
            claims: lists.claims.clone(),
            limits: lists.limits.as_deref().map(to_map),
            requests: lists.requests.as_deref().map(to_map),
        })
    }
}

#[derive(Debug)]
pub(crate) struct InForce {
    /// The container's name.
    pub(crate) name: String,
    pub(crate) attempt: u32,
    pub(crate) requirements: StoredRequirements,
    /// The pod-level resources, whose limits apply where the container has none.
    pub(crate) of_pod: StoredRequirements,
    /// False if the values come from a status that an earlier agent wrote.
    pub(crate) is_certain: bool,
}

#[derive(Debug, Default)]
pub(crate) struct SandboxInForce {
    pub(crate) resources: Resources,
    pub(crate) requirements: StoredRequirements,
    pub(crate) is_certain: bool,
}
