//! The in-memory state of one pod's worker.

use crate::{
    agent::{pod_timings::PodTimings, watches::Source},
    lifecycle::{
        actions::{ProbeResults, StartFailure},
        pacing::Pacing,
        probe_schedule::{ProbeType, ProbeWorker},
        record::Termination,
        stage::Stage,
        stops::StopAction,
    },
    spec::{
        api_objects::{Fetched, Token},
        is_terminal, needed_images,
        rejection::Rejection,
    },
};
use k8s_openapi::{
    api::core::v1::{Pod, PodStatus, ResourceClaim, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_env::{Check, Env, Impact, MonotonicTime, lock};
use luthier_kube::version_of;
use luthier_runtime::{ContainerId, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

/// The caches of a pod's worker, and the progress of its child tasks.
///
/// Decisions are in the pod's record. A restarted agent starts without this state, and loses only
/// image back-offs and the probes' counts of consecutive results.
///
/// Each part has its own lock. Where locks nest, the order is `files`, `held`, `resize`, any other.
#[derive(Debug, Default)]
pub(crate) struct PodWorkerState {
    pub(crate) stage: Mutex<Stage>,
    /// The request to fail the pod.
    pub(crate) termination: Mutex<Option<Termination>>,
    pub(crate) held: Mutex<HeldPod>,
    pub(crate) pacing: Mutex<Pacing>,
    pub(crate) seen: Mutex<Seen>,
    pub(crate) setup: Mutex<Setup>,
    pub(crate) resize: Mutex<Resize>,
    pub(crate) probes: Mutex<Probes>,
    /// Notified when Kubernetes would sync the pod, and so probe its unready containers.
    pub(crate) readiness_due: Notify,
    pub(crate) status: Mutex<StatusWrites>,
    pub(crate) files: Mutex<Files>,
    /// Notified when mounted files may be out of date.
    pub(crate) files_changed: Arc<Notify>,
    /// Notified when the task that refreshes plugins' volumes has an old version of the pod.
    pub(crate) volumes_outdated: Notify,
    /// `None` if the node records no metrics.
    pub(crate) timings: Mutex<Option<Box<PodTimings>>>,
    /// The health checks that the pod is failing, by name.
    failing: Mutex<BTreeMap<&'static str, Check>>,
}

/// The worker's version of its pod.
///
/// A worker with nothing to do rests: it lets go of the pod, so that a shared cache can store it
/// compactly. It rests only at the version that was delivered last. So that version is either still
/// in the cache, or arrives as the old state in the next delta, also if the pod is deleted.
#[derive(Debug, Default)]
pub(crate) struct HeldPod {
    /// The version that was synced last, unless the worker rests.
    pub(crate) pod: Option<Arc<Pod>>,
    /// The resourceVersion that the cache has delivered last, until it delivers a deletion.
    pub(crate) delivered: Option<u64>,
    /// The images that the pod needs, while the worker rests.
    pub(crate) resting_images: Option<Box<[String]>>,
}

impl HeldPod {
    pub(crate) fn is_resting(&self) -> bool {
        self.resting_images.is_some()
    }

    /// Returns whether `pod` is the version that the cache has delivered last.
    pub(crate) fn is_delivered(&self, pod: &Pod) -> bool {
        self.delivered == Some(version_of(pod))
    }
}

/// The facts that earlier syncs have handled. No task uses them.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// The stops that are under way.
    pub(crate) stops: Vec<StopAction>,
    /// The termination messages of exited containers.
    pub(crate) messages: BTreeMap<ContainerId, String>,
    /// The number of runtime notices already recorded as events, by container.
    pub(crate) notices: BTreeMap<ContainerId, usize>,
    /// The containers whose back-off was recorded as an event.
    pub(crate) back_off_reported: BTreeSet<ContainerId>,
    /// Whether the event for an unsupported pod was recorded.
    pub(crate) refused: bool,
}

/// The results of setting up the pod.
#[derive(Debug, Default)]
pub(crate) struct Setup {
    /// The generation whose spec this agent admitted.
    pub(crate) admitted_generation: Option<i64>,
    /// The last failed start of each container and the image that it tried, by container name.
    pub(crate) failures: BTreeMap<String, (StartFailure, Option<String>)>,
    /// The retry time and the current back-off after a sandbox, network or volume failure.
    pub(crate) back_off: Option<(MonotonicTime, Duration)>,
    /// The addresses of the last sandbox that had a network. They stay in the status after it
    /// stops.
    pub(crate) addresses: Option<Vec<IpAddr>>,
}

impl Setup {
    /// Records a failure. The back-off starts at 1 s and doubles up to 30 s.
    pub(crate) fn failed(&mut self, now: MonotonicTime) {
        let wait = self.back_off.map_or(Duration::from_secs(1), |(_, last)| {
            (last * 2).min(Duration::from_secs(30))
        });
        self.back_off = Some((now + wait, wait));
    }
}

/// The schedules and results of the pod's probes.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    pub(crate) workers: BTreeMap<(ContainerId, ProbeType), ProbeWorker>,
    pub(crate) results: BTreeMap<ContainerId, ProbeResults>,
}

/// The statuses on their way to the API.
#[derive(Debug, Default)]
pub(crate) struct StatusWrites {
    /// The status whose write waits for its turn, and the version of the pod that it patches.
    pub(crate) queued: Option<Box<(PodStatus, Arc<Pod>)>>,
    /// The status that was last written, and the pod's resource version after that write, until the
    /// cache shows both.
    pub(crate) sent: Option<Box<(PodStatus, u64)>>,
}

/// The content of the pod's volumes and environment.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// The objects from which containers last got their environment.
    pub(crate) environment: Option<Arc<Fetched>>,
    /// Whether this agent has set up all volumes.
    pub(crate) mounted: bool,
    /// `None` until this agent has written the files of the volumes.
    pub(crate) refreshed: Option<Refreshed>,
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
        let has_terminal_phase = lock(&self.held).pod.as_deref().is_some_and(is_terminal);
        !has_terminal_phase && lock(&self.stage).is_active()
    }

    /// Lets go of `pod`, the version just synced, unless it could not be regained.
    pub(crate) fn try_rest(&self, pod: &Arc<Pod>) {
        let is_same = |own: &Option<Arc<Pod>>| own.as_ref().is_some_and(|p| Arc::ptr_eq(p, pod));
        let mut held = lock(&self.held);
        let mut resize = lock(&self.resize);
        if held.is_delivered(pod) && is_same(&held.pod) && is_same(&resize.allocated) {
            held.resting_images = Some(needed_images(pod).into());
            held.pod = None;
            resize.allocated = None;
        }
    }

    /// Ends a rest, because the cache has replaced or deleted the version `old`.
    pub(crate) fn supersede(&self, old: &Arc<Pod>) {
        let mut held = lock(&self.held);
        self.wake(&mut held, old);
        held.delivered = None;
    }

    /// Ends a rest if `current` is the version at which it began. Returns false if it goes on.
    pub(crate) fn try_wake(&self, current: Option<&Arc<Pod>>) -> bool {
        let mut held = lock(&self.held);
        if let Some(pod) = current.filter(|pod| held.is_delivered(pod)) {
            self.wake(&mut held, pod);
        }
        !held.is_resting()
    }

    fn wake(&self, held: &mut HeldPod, pod: &Arc<Pod>) {
        if held.resting_images.take().is_some() {
            held.pod = Some(pod.clone());
            lock(&self.resize).allocated = Some(pod.clone());
        }
    }

    /// Requests an update of the volumes, because the pod has changed.
    pub(crate) fn outdate_files(&self) {
        if let Some(refreshed) = &mut lock(&self.files).refreshed {
            refreshed.is_outdated = true;
        }
        self.files_changed.notify_one();
    }

    /// Records the outcome of an activity. One that keeps failing is logged, and fails the node's
    /// advisory health check `name`.
    pub(crate) fn record(&self, env: &Env, name: &'static str, failure: Option<&str>) {
        let pod = lock(&self.held).pod.clone();
        self.record_about(env, pod.as_deref(), name, failure);
    }

    /// Does the same as [`record`](Self::record), for an activity that goes on during a rest.
    pub(crate) fn record_about(
        &self,
        env: &Env,
        pod: Option<&Pod>,
        name: &'static str,
        failure: Option<&str>,
    ) {
        let mut failing = lock(&self.failing);
        let Some(cause) = failure else {
            return failing.remove(name).iter().for_each(Check::passed);
        };
        let check = failing.entry(name).or_insert_with(|| {
            let subject = pod.map(crate::lifecycle::actions::format_pod);
            env.check(name, subject.unwrap_or_default(), Impact::Advisory)
        });
        check.failed(cause);
    }

    pub(crate) fn is_failing(&self, name: &str) -> bool {
        lock(&self.failing).contains_key(name)
    }

    /// Withdraws the failures of activities that end with the pod.
    pub(crate) fn withdraw_failures(&self) {
        lock(&self.failing)
            .retain(|name, _| ["pod-record", "pod-status", "pod-teardown"].contains(name));
    }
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
