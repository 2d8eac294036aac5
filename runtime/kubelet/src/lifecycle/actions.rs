//! Computes the actions for a pod as a pure function of its spec and its runtime status
//! (Kubernetes: `computePodActions` in pkg/kubelet/kuberuntime).

use crate::pod_containers::{ContainerRole, PodContainer, back_off, pod_containers};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use luthier_env::WallTime;
use luthier_runtime::{
    ContainerId, ContainerStatus as RuntimeContainerStatus, PodStatus, SandboxId, State,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The in-memory state that the kubelet keeps for a pod between syncs.
///
/// It supplements the spec and the runtime status, and can be lost without harm.
#[derive(Clone, Debug, Default)]
pub struct PodSyncState {
    /// The probe results, by container ID.
    pub probes: BTreeMap<ContainerId, ProbeResults>,
    /// The last start failure of each container, by container name.
    pub failures: BTreeMap<String, StartFailure>,
    /// Containers that the kubelet killed in order to restart them, regardless of their exit code.
    pub replaced: BTreeSet<ContainerId>,
}

/// The current result of each probe of a container.
///
/// A result is `None` until the probe has reached its success or failure threshold.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeResults {
    /// Whether the startup probe succeeded.
    pub startup: Option<bool>,
    /// Whether the liveness probe is passing.
    pub liveness: Option<bool>,
    /// Whether the readiness probe is passing.
    pub readiness: Option<bool>,
}

/// A failed attempt to start a container, with its back-off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The waiting reason during the first half of the back-off, such as `ErrImagePull`.
    pub first: StatusReason,
    /// The waiting reason during the second half of the back-off, such as `ImagePullBackOff`.
    pub then: StatusReason,
    /// The time of the failure.
    pub at: WallTime,
    /// The back-off before the next attempt.
    #[doc(alias = "back_off")]
    pub wait: Duration,
}

impl StartFailure {
    /// Returns the waiting reason to report at `now`.
    fn current_reason(&self, now: WallTime) -> &StatusReason {
        if remaining(self.at, self.wait / 2, now).is_some() {
            &self.first
        } else {
            &self.then
        }
    }
}

/// A reason and message for a status: that of a waiting container, or of a failed pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusReason {
    /// The machine-readable reason, in CamelCase.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

impl StatusReason {
    /// Creates a value from a reason and a message.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// The actions that one sync of a pod has to perform. Each is listed once and is idempotent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodActions {
    /// The attempt number of a sandbox to create. Containers start in a later sync.
    pub sandbox: Option<u32>,
    /// The containers to stop while the pod keeps running.
    pub stop: Vec<ContainerToStop>,
    /// The containers to start, in order.
    pub start: Vec<ContainerToStart>,
    /// The exited containers to remove: those older than the previous attempt.
    pub remove: Vec<RuntimeContainerStatus>,
    /// The waiting reason of each container that is in back-off, by container name.
    pub waiting: BTreeMap<String, StatusReason>,
    /// Whether no container will run again. The remaining containers and the sandbox must be
    /// stopped.
    pub finished: bool,
    /// The delay after which to sync the pod again, even without an event.
    #[doc(alias = "requeue_after")]
    pub again: Option<Duration>,
}

/// A container to stop.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerToStop {
    /// The runtime's ID of the container.
    pub id: ContainerId,
    /// The container's name in the pod spec.
    pub name: String,
    /// The reason, which is reported in the `Killing` event.
    #[doc(alias = "reason")]
    pub why: StopReason,
    /// Whether the container is restarted afterwards.
    #[doc(alias = "restart")]
    pub replace: bool,
}

/// The reason for stopping a container while its pod keeps running.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Its spec has changed: a new image, or a resize that requires a restart.
    Changed,
    /// Its liveness probe failed.
    Liveness,
    /// Its startup probe failed.
    Startup,
}

/// A container to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerToStart {
    /// The container's name in the pod spec.
    pub name: String,
    /// The attempt number, from 0. It is reported as the restart count.
    pub attempt: u32,
    /// The back-off that applies after this attempt exits.
    pub back_off: Duration,
}

impl PodActions {
    /// Returns whether the named container starts now or after a back-off.
    pub fn will_start(&self, name: &str) -> bool {
        self.waiting.contains_key(name) || self.start.iter().any(|s| s.name == name)
    }

    fn requeue_after(&mut self, duration: Duration) {
        self.again = Some(self.again.map_or(duration, |a| a.min(duration)));
    }
}

/// Computes the actions for a pod that is not being deleted.
///
/// Init containers run in order; the one after a sidecar starts once the sidecar has started. Main
/// containers start together. An exited container is restarted after its back-off if its restart
/// policy requires it. A missing or dead sandbox is recreated if a container still has to run, and
/// the init containers then run again.
///
/// # Examples
/// ```
/// use luthier_env::WallTime;
/// use luthier_kubelet::{PodSyncState, compute_pod_actions};
/// use luthier_runtime::{PodStatus, SandboxId, SandboxNetwork, SandboxStatus};
///
/// let pod = serde_json::json!({"spec": {"containers": [{"name": "web", "image": "nginx"}]}});
/// let pod = serde_json::from_value(pod)?;
/// let (state, now) = (PodSyncState::default(), WallTime(0));
///
/// // A new pod needs a sandbox first.
/// let mut status = PodStatus::new("uid");
/// assert_eq!(compute_pod_actions(&pod, &status, &state, now).sandbox, Some(0));
///
/// let id = SandboxId("sandbox".into());
/// status.sandboxes.push(SandboxStatus::new(id, 0, SandboxNetwork::Host, now));
/// assert_eq!(compute_pod_actions(&pod, &status, &state, now).start[0].name, "web");
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn compute_pod_actions(
    pod: &Pod,
    view: &PodStatus,
    sync_state: &PodSyncState,
    now: WallTime,
) -> PodActions {
    let pod_containers = pod_containers(pod);
    let mut planner = Planner {
        pod,
        view,
        sync_state,
        now,
        sandbox: view.sandbox().filter(|s| s.ready).map(|s| &s.id),
        actions: PodActions::default(),
    };
    planner.remove_old(&pod_containers);
    if planner.sandbox.is_none() {
        planner.plan_sandbox(&pod_containers);
        return planner.actions;
    }
    for pod_container in pod_containers
        .iter()
        .filter(|m| m.role == ContainerRole::Ephemeral)
    {
        // One that the runtime has lost, as in a reboot, does not run again.
        let is_new = api_status(pod, pod_container.name()).is_none_or(|s| s.container_id.is_none());
        if view
            .container(pod_container.name())
            .map_or(is_new, |c| c.state == State::Created)
        {
            planner.start(pod_container, None);
        }
    }
    if planner.plan_init_containers(&pod_containers) {
        planner.plan_main_containers(&pod_containers);
    }
    if planner.actions.finished {
        planner.actions.start.clear();
    }
    planner.actions
}

/// The inputs and the accumulated result of [`compute_pod_actions`].
struct Planner<'a> {
    pod: &'a Pod,
    view: &'a PodStatus,
    sync_state: &'a PodSyncState,
    now: WallTime,
    sandbox: Option<&'a SandboxId>,
    actions: PodActions,
}

/// The progress of an init container or sidecar.
enum Progress {
    Done,
    Pending,
    Failed,
}

impl Planner<'_> {
    /// Requests a new sandbox if a container still has to run, or else marks the pod as finished.
    fn plan_sandbox(&mut self, pod_containers: &[PodContainer<'_>]) {
        let attempt = self.view.sandbox().map_or(0, |s| s.attempt + 1);
        let ran = pod_containers
            .iter()
            .any(|m| m.role != ContainerRole::Ephemeral && self.view.container(m.name()).is_some());
        let has_pending_main = || {
            pod_containers.iter().any(|m| match self.exit(m) {
                _ if m.role != ContainerRole::Main => false,
                Some((last, code)) => self.will_restart(m, last, code),
                None => !terminated_in_api(self.pod, m),
            })
        };
        let init_failed = || {
            pod_containers.iter().any(|m| {
                m.role == ContainerRole::Init
                    && self
                        .exit(m)
                        .is_some_and(|(last, code)| code != 0 && !self.will_restart(m, last, code))
            })
        };
        let again = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.restart_policy.as_deref())
            != Some("Never");
        if has_pending_main() && (!ran || (again && !init_failed())) {
            self.actions.sandbox = Some(attempt);
        } else {
            self.actions.finished = true;
        }
    }

    /// Adds the actions for init containers and sidecars. Returns whether main containers may run.
    fn plan_init_containers(&mut self, pod_containers: &[PodContainer<'_>]) -> bool {
        let in_sandbox = |m: &PodContainer<'_>| {
            self.view
                .container(m.name())
                .filter(|c| Some(&c.sandbox) == self.sandbox)
        };
        // A main container in the current sandbox proves that initialization finished, even if the
        // init containers were removed since. One in an earlier sandbox does not: the node may have
        // rebooted.
        let initialized = pod_containers
            .iter()
            .any(|m| m.role == ContainerRole::Main && in_sandbox(m).is_some());
        let inits: Vec<_> = pod_containers
            .iter()
            .filter(|m| matches!(m.role, ContainerRole::Init | ContainerRole::Sidecar))
            .collect();
        let reached = inits
            .iter()
            .rposition(|m| in_sandbox(m).is_some())
            .unwrap_or(0);
        let mut all = true;
        for (i, pod_container) in inits.into_iter().enumerate() {
            let passed = initialized || i < reached;
            let progress = match pod_container.role {
                ContainerRole::Sidecar => self.plan_sidecar(pod_container),
                _ if passed => Progress::Done,
                _ => self.plan_init(pod_container),
            };
            match progress {
                Progress::Failed => {
                    self.actions.finished = true;
                    return false;
                }
                Progress::Pending if !passed => {
                    all = false;
                    break;
                }
                _ => {}
            }
        }
        all
    }

    fn plan_init(&mut self, pod_container: &PodContainer<'_>) -> Progress {
        let last = self.view.container(pod_container.name());
        let Some(last) = last.filter(|c| Some(&c.sandbox) == self.sandbox) else {
            self.start(pod_container, last);
            return Progress::Pending;
        };
        match &last.state {
            State::Running { .. } => Progress::Pending,
            State::Exited(exit) if exit.code == 0 => Progress::Done,
            State::Exited(exit) if !self.will_restart(pod_container, last, exit.code) => {
                Progress::Failed
            }
            _ => {
                self.start(pod_container, Some(last));
                Progress::Pending
            }
        }
    }

    fn plan_sidecar(&mut self, pod_container: &PodContainer<'_>) -> Progress {
        let last = self.view.container(pod_container.name());
        match last.filter(|c| c.state.is_running()) {
            Some(running) if !self.stop_if_needed(pod_container, running) => {
                if self.has_started(pod_container, running) {
                    Progress::Done
                } else {
                    Progress::Pending
                }
            }
            Some(_) => Progress::Pending,
            None => {
                self.start(pod_container, last);
                Progress::Pending
            }
        }
    }

    fn plan_main_containers(&mut self, pod_containers: &[PodContainer<'_>]) {
        let mut alive = 0;
        for pod_container in pod_containers
            .iter()
            .filter(|m| m.role == ContainerRole::Main)
        {
            let last = self.view.container(pod_container.name());
            match last.map(|c| (c, &c.state)) {
                Some((running, State::Running { .. })) => {
                    if !self.stop_if_needed(pod_container, running)
                        || pod_container.restarts_after_kill(self.pod)
                    {
                        alive += 1;
                    }
                }
                Some((last, State::Exited(exit)))
                    if !self.will_restart(pod_container, last, exit.code) => {}
                None if terminated_in_api(self.pod, pod_container) => {}
                _ => {
                    self.start(pod_container, last);
                    alive += 1;
                }
            }
        }
        self.actions.finished = alive == 0 && self.actions.stop.is_empty();
    }

    /// Stops a running container whose image changed or whose startup or liveness probe failed.
    /// Returns whether it is stopped.
    fn stop_if_needed(
        &mut self,
        pod_container: &PodContainer<'_>,
        running: &RuntimeContainerStatus,
    ) -> bool {
        let results = self.sync_state.probes.get(&running.id).copied();
        let results = results.unwrap_or_default();
        let image = pod_container.container.image.as_deref().unwrap_or_default();
        let why = if !running.image.is_empty() && running.image != image {
            StopReason::Changed
        } else if results.startup == Some(false) {
            StopReason::Startup
        } else if results.liveness == Some(false) {
            StopReason::Liveness
        } else {
            return false;
        };
        self.actions.stop.push(ContainerToStop {
            id: running.id.clone(),
            name: pod_container.name().to_owned(),
            why,
            replace: why == StopReason::Changed || pod_container.restarts_after_kill(self.pod),
        });
        true
    }

    fn has_started(
        &self,
        pod_container: &PodContainer<'_>,
        running: &RuntimeContainerStatus,
    ) -> bool {
        let results = self.sync_state.probes.get(&running.id);
        pod_container.container.startup_probe.is_none()
            || results.is_some_and(|p| p.startup == Some(true))
    }

    fn exit(&self, pod_container: &PodContainer<'_>) -> Option<(&RuntimeContainerStatus, i32)> {
        let last = self.view.container(pod_container.name())?;
        Some((last, last.state.exit()?.code))
    }

    fn will_restart(
        &self,
        pod_container: &PodContainer<'_>,
        last: &RuntimeContainerStatus,
        code: i32,
    ) -> bool {
        self.sync_state.replaced.contains(&last.id) || pod_container.should_restart(self.pod, code)
    }

    /// Starts a container, or records its waiting reason if it is in back-off.
    fn start(&mut self, pod_container: &PodContainer<'_>, last: Option<&RuntimeContainerStatus>) {
        let name = pod_container.name().to_owned();
        if let Some(failure) = self.sync_state.failures.get(&name)
            && let Some(wait) = remaining(failure.at, failure.wait, self.now)
        {
            let half = remaining(failure.at, failure.wait / 2, self.now);
            self.actions.requeue_after(half.unwrap_or(wait));
            self.actions
                .waiting
                .insert(name, failure.current_reason(self.now).clone());
            return;
        }
        let (attempt, next) = match last.map(|c| (c, &c.state)) {
            None => (self.attempt_from_api(&name), Duration::ZERO),
            Some((last, State::Exited(exit))) => {
                let (wait, next) = back_off(last, exit);
                if let Some(remaining) = remaining(exit.finished, wait, self.now) {
                    self.actions.requeue_after(remaining);
                    let message = format!(
                        "back-off {} restarting failed container={name} pod={}",
                        format_duration(wait),
                        format_pod(self.pod)
                    );
                    self.actions
                        .waiting
                        .insert(name, StatusReason::new("CrashLoopBackOff", message));
                    return;
                }
                (last.attempt + 1, next)
            }
            Some((last, _)) => {
                let annotated = last
                    .annotations
                    .get(crate::pod_containers::BACK_OFF_ANNOTATION);
                let annotated = annotated.and_then(|s| s.parse().ok()).unwrap_or(0);
                // Created but never started: the attempt is reused, unless its sandbox is gone.
                let same = Some(&last.sandbox) == self.sandbox;
                let attempt = last.attempt + u32::from(!same);
                (attempt, Duration::from_secs(annotated))
            }
        };
        self.actions.start.push(ContainerToStart {
            name,
            attempt,
            back_off: next,
        });
    }

    /// Returns the next attempt number of a container that is missing from the runtime, based on
    /// its API status. A status without a container ID already counts the next attempt.
    fn attempt_from_api(&self, name: &str) -> u32 {
        api_status(self.pod, name).map_or(0, |s| {
            s.restart_count.max(0) as u32 + u32::from(s.container_id.is_some())
        })
    }

    /// Removes all but the last two attempts of each container. `kubectl logs --previous` needs the
    /// second.
    fn remove_old(&mut self, pod_containers: &[PodContainer<'_>]) {
        for pod_container in pod_containers {
            if let Some(newest) = self.view.container(pod_container.name()) {
                let old = self.view.containers.iter().filter(|c| {
                    c.name == pod_container.name()
                        && c.attempt + 1 < newest.attempt
                        && c.state.exit().is_some()
                });
                self.actions.remove.extend(old.cloned());
            }
        }
    }
}

/// Returns the container's status as stored in the API.
pub(crate) fn api_status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ]
    .into_iter()
    .flatten()
    .flatten()
    .find(|s| s.name == name)
}

/// Returns whether the API status shows that the container terminated and must not restart. Used
/// for containers that are missing from the runtime.
pub(crate) fn terminated_in_api(pod: &Pod, pod_container: &PodContainer<'_>) -> bool {
    let ended =
        api_status(pod, pod_container.name()).and_then(|s| s.state.as_ref()?.terminated.as_ref());
    ended.is_some_and(|t| !pod_container.should_restart(pod, t.exit_code))
}

/// Returns the remainder of `wait` since `from`. It never exceeds `wait`, even if the clock went
/// back.
fn remaining(from: WallTime, wait: Duration, now: WallTime) -> Option<Duration> {
    let passed = Duration::from_nanos(now.0.saturating_sub(from.0));
    wait.checked_sub(passed).filter(|rest| !rest.is_zero())
}

/// Formats a duration as `1m20s`.
fn format_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, s) => format!("{s}s"),
        (m, s) => format!("{m}m{s}s"),
    }
}

/// Formats a pod as events do: `name_namespace(uid)`.
pub(crate) fn format_pod(pod: &Pod) -> String {
    let meta = &pod.metadata;
    format!(
        "{}_{}({})",
        meta.name.as_deref().unwrap_or_default(),
        meta.namespace.as_deref().unwrap_or_default(),
        meta.uid.as_deref().unwrap_or_default()
    )
}

#[cfg(test)]
mod tests;
