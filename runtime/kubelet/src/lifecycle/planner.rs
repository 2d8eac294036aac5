//! Decides what an active pod starts, stops and removes (`computePodActions` and
//! `computeInitContainerActions` in pkg/kubelet/kuberuntime).

use super::{
    Input,
    actions::{
        ContainerToStart, ContainerToStop, PodActions, PodSyncState, StatusReason, StopReason,
        api_status, format_pod, remaining,
    },
    history::History,
    record::{PostStart, Successor},
};
use crate::spec::containers::{ContainerRole, PodContainer, back_off, pod_containers};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::WallTime;
use luthier_runtime::{ContainerStatus as RuntimeContainerStatus, PodStatus, SandboxId, State};
use std::time::Duration;

/// Computes the actions for an active pod.
pub(super) fn plan(input: &Input<'_>, history: &History) -> PodActions {
    let pod = input.pod;
    let pod_containers = pod_containers(pod);
    let view = &history.view;
    let mut planner = Planner {
        pod,
        history,
        view,
        sync_state: &history.results,
        now: input.now,
        max_back_off: input.max_back_off,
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
        if view
            .container(pod_container.name())
            .is_none_or(|c| c.state == State::Created)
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
    if !input.is_offline {
        planner.continue_after_failed_hook(&pod_containers);
    }
    planner.actions
}

/// The inputs and the accumulated result of [`plan`].
struct Planner<'a> {
    pod: &'a Pod,
    history: &'a History,
    view: &'a PodStatus,
    sync_state: &'a PodSyncState,
    now: WallTime,
    max_back_off: Duration,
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
            .filter(|m| m.role != ContainerRole::Ephemeral)
            .filter_map(|m| self.view.container(m.name()))
            .any(|c| self.history.successor(c) != Successor::RestartAll);
        let has_pending_main = || {
            pod_containers.iter().any(|m| match self.exit(m) {
                _ if m.role != ContainerRole::Main => false,
                Some((last, code)) => self.will_restart(m, last, code),
                None => true,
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

        // Under `Never`, a pod in which anything ran gets no second sandbox.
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

    /// Returns a container's newest run, if that is in the current sandbox.
    fn in_sandbox(&self, name: &str) -> Option<&RuntimeContainerStatus> {
        let last = self.view.container(name);
        last.filter(|c| Some(&c.sandbox) == self.sandbox)
    }

    /// Adds the actions for init containers and sidecars. Returns whether main containers may run.
    fn plan_init_containers(&mut self, pod_containers: &[PodContainer<'_>]) -> bool {
        // A main container in the current sandbox proves that initialization finished, even if the
        // init containers were removed since. One in an earlier sandbox does not: the node may have
        // rebooted.
        let initialized = pod_containers
            .iter()
            .any(|m| m.role == ContainerRole::Main && self.in_sandbox(m.name()).is_some());
        let inits: Vec<_> = pod_containers
            .iter()
            .filter(|m| matches!(m.role, ContainerRole::Init | ContainerRole::Sidecar))
            .collect();
        let reached = inits
            .iter()
            .rposition(|m| self.in_sandbox(m.name()).is_some())
            .unwrap_or(0);
        for (i, pod_container) in inits.iter().enumerate() {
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
                Progress::Pending if !passed => return false,
                Progress::Pending if i + 1 == inits.len() => {
                    return !self.waits_for_last_sidecar(pod_container, pod_containers);
                }
                _ => {}
            }
        }
        true
    }

    /// Returns whether main containers wait for a last sidecar that starts again. Without a running
    /// main container, `computeInitContainerActions` takes the pod for uninitialized until then.
    fn waits_for_last_sidecar(
        &self,
        sidecar: &PodContainer<'_>,
        pod_containers: &[PodContainer<'_>],
    ) -> bool {
        let mut is_any_due = false;
        for main in pod_containers
            .iter()
            .filter(|m| m.role == ContainerRole::Main)
        {
            let Some(last) = self.view.container(main.name()) else {
                is_any_due = true;
                continue;
            };
            match last.state.exit() {
                // Kubernetes replaces a container in the sync that kills it.
                Some(exit) if self.history.successor(last) != Successor::Replacement => {
                    is_any_due |= self.will_restart(main, last, exit.code);
                }
                _ => return false,
            }
        }

        // The end of the pod waits for one start-up, but not for a sidecar that keeps failing.
        let last = self.view.container(sidecar.name());
        is_any_due || last.is_some_and(|c| c.state.is_running())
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
                    self.stop_if_needed(pod_container, running);
                    alive += 1;
                }
                Some((last, State::Exited(exit)))
                    if !self.will_restart(pod_container, last, exit.code) => {}
                _ => {
                    self.start(pod_container, last);
                    alive += 1;
                }
            }
        }

        // Sidecars do not keep the pod alive, not even one that is being replaced.
        self.actions.finished = alive == 0;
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
        self.history
            .record
            .run(running)
            .is_some_and(|run| run.stop.is_none() && run.has_started(&pod_container.container))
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
        self.history.successor(last) != Successor::ByPolicy
            || self.sync_state.replaced.contains(&last.id)
            || pod_container.should_restart(self.pod, code)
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
            Some((last, _)) if self.history.is_lost(last) => (last.attempt + 1, Duration::ZERO),
            Some((last, State::Exited(exit))) => {
                let (wait, next) = back_off(last, exit, self.max_back_off);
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
                    .get(crate::spec::containers::BACK_OFF_ANNOTATION);
                let annotated = annotated.and_then(|s| s.parse().ok()).unwrap_or(0);
                // Created but never started: the attempt is reused, unless its sandbox is gone.
                let same = Some(&last.sandbox) == self.sandbox;
                let attempt = last.attempt + u32::from(!same);
                (attempt, Duration::from_secs(annotated))
            }
        };

        // The replacement of a stopped container takes over its back-off.
        let carried = self.history.carried_back_offs.get(&name);
        self.actions.start.push(ContainerToStart {
            back_off: carried.copied().unwrap_or(next),
            name,
            attempt,
        });
    }

    /// Limits the starts to those that a failed postStart hook has held up, if there are any.
    /// `SyncPod` goes on with them, and only the next sync restarts the hook's container.
    fn continue_after_failed_hook(&mut self, pod_containers: &[PodContainer<'_>]) {
        // The time at which the newest failed run among the earlier containers was created.
        let mut held_since = None;
        let mut held_up = Vec::new();
        for name in pod_containers.iter().map(PodContainer::name) {
            let last = self.in_sandbox(name);
            let exited = last.and_then(|c| c.state.exit()).map(|exit| exit.finished);
            if held_since.is_some() && exited <= held_since {
                held_up.push(name);
            }

            let run = last.and_then(|c| self.history.record.run(c));
            if run.is_some_and(|run| run.post_start == PostStart::Failed) {
                held_since = held_since.max(last.map(|c| c.created));
            }
        }

        let is_held_up = |start: &ContainerToStart| held_up.contains(&start.name.as_str());
        if self.actions.start.iter().any(is_held_up) {
            self.actions.start.retain(is_held_up);
        }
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

/// Formats a duration as `1m20s`.
fn format_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, s) => format!("{s}s"),
        (m, s) => format!("{m}m{s}s"),
    }
}
