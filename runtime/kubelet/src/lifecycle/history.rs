//! Merges the runtime's view, the pod's record and its reported status into one history.
//!
//! Kubernetes relies on a runtime that keeps exited containers across a reboot. Not every runtime
//! here does, so a lost container is put back as an exited one. The other rules then need no case
//! for it, and cannot take "not in the runtime" for "never ran".

use super::{
    Input,
    actions::{PodSyncState, api_status, remaining},
    record::{PodRecord, PostStart, Run, RunExit, RunState, Successor},
};
use crate::spec::containers::{BACK_OFF_ANNOTATION, PodContainer, back_off, pod_containers};
use k8s_openapi::{api::core::v1 as api, apimachinery::pkg::apis::meta::v1::Time};
use luthier_env::WallTime;
use luthier_runtime::{ContainerId, ContainerStatus, Exit, PodStatus, SandboxId, State};
use std::{collections::BTreeMap, time::Duration};

/// The exit code of a container whose real one is unknown or does not count: that of SIGKILL.
pub(super) const KILLED_EXIT_CODE: i32 = 137;
pub(super) const RESTART_ALL_REASON: &str = "RestartingAllContainers";
pub(super) const RESTART_ALL_MESSAGE: &str = "A restart rule restarts all containers of the pod";

/// All that is known about the runs of a pod's containers.
#[derive(Debug)]
pub(crate) struct History {
    /// The record, with a run for each container of `view`.
    pub(crate) record: PodRecord,
    /// The runtime's view, and the lost containers.
    pub(crate) view: PodStatus,
    /// The probe results, with the startup probes that passed under an earlier agent.
    pub(crate) results: PodSyncState,
    /// The back-off that the next run carries, for each container that is replaced without a wait.
    pub(super) carried_back_offs: BTreeMap<String, Duration>,
}

impl History {
    pub(crate) fn new(record: PodRecord, input: &Input<'_>) -> Self {
        let mut history = Self {
            record,
            view: input.view.clone(),
            results: input.results.clone(),
            carried_back_offs: BTreeMap::new(),
        };
        let specs = pod_containers(input.pod);

        history.record_view();
        for spec in &specs {
            if let Some(reported) = api_status(input.pod, spec.name()) {
                history.record_reported(spec, reported, input.now);
            }
        }
        history.restore_lost(input);
        history.merge_results();
        history.reset_back_offs(&specs);
        for spec in &specs {
            history.waive_back_off(spec.name(), input.max_back_off);
        }
        history.void_restarted_runs();
        history
    }

    pub(super) fn successor(&self, container: &ContainerStatus) -> Successor {
        self.record
            .run(container)
            .map_or(Successor::ByPolicy, |run| run.successor)
    }

    pub(crate) fn is_lost(&self, container: &ContainerStatus) -> bool {
        self.record.run(container).is_some_and(|run| run.is_lost)
    }

    /// Returns whether a container runs, or is created and could still start.
    pub(super) fn has_live_containers(&self) -> bool {
        self.view
            .containers
            .iter()
            .any(|c| c.state.exit().is_none())
    }

    /// Makes the runs before a restart of all containers count for nothing: they are in no sandbox,
    /// cause no back-off and have not succeeded. Kubernetes removes them, and reports this exit
    /// (`convertToAPIContainerStatuses` in pkg/kubelet/kubelet_pods.go).
    pub(super) fn void_restarted_runs(&mut self) {
        for container in &mut self.view.containers {
            let successor = self.record.run(container).map(|run| run.successor);
            if successor == Some(Successor::RestartAll)
                && let State::Exited(exit) = &mut container.state
            {
                *exit = Exit::new(KILLED_EXIT_CODE, exit.started, exit.finished)
                    .with_reason(RESTART_ALL_REASON, RESTART_ALL_MESSAGE);
                container.sandbox.0.clear();
                container.annotations.remove(BACK_OFF_ANNOTATION);
            }
        }
    }

    /// Keeps a container from being probed or reported as running until its postStart hook has
    /// succeeded.
    pub(super) fn hide_until_post_start(&mut self) {
        for container in &mut self.view.containers {
            let run = self.record.run(container);
            if run.is_some_and(|run| run.is_running() && run.post_start != PostStart::Done) {
                container.state = State::Created;
            }
        }
    }

    fn record_view(&mut self) {
        for container in &self.view.containers {
            if self
                .record
                .run(container)
                .is_none_or(|run| run.id != container.id.0)
            {
                self.record.forget(container);
                self.record.runs.push(Run::new(container));
            }

            let state = match &container.state {
                State::Running { .. } => RunState::Running,
                State::Exited(exit) => RunState::Exited(exit.into()),
                _ => continue,
            };
            if let Some(run) = self.record.run_mut(container) {
                run.state = state;
            }
        }
    }

    /// Adds what only the reported status has: after an upgrade from an agent that kept no records,
    /// on a node without a disk, and after a power cut took a record that was not synced.
    fn record_reported(
        &mut self,
        spec: &PodContainer<'_>,
        reported: &api::ContainerStatus,
        now: WallTime,
    ) {
        let Some(newest) = self.view.container(spec.name()) else {
            for run in reported_runs(reported, now) {
                let mut known = self.record.runs.iter();
                if !known.any(|known| known.name == run.name && known.attempt >= run.attempt) {
                    self.record.runs.push(run);
                }
            }
            return;
        };

        if runtime_id(&reported.container_id) == newest.id.0
            && i64::from(reported.restart_count) == i64::from(newest.attempt)
            && let Some(run) = self.record.run_mut(newest)
        {
            // `isContainerStarted` in pkg/kubelet/prober/prober_manager.go.
            run.has_passed_startup |=
                spec.container.startup_probe.is_some() && reported.started == Some(true);
        }

        // The status of a void run already counts the next one.
        let states = reported.state.iter().chain(&reported.last_state);
        let mut exits = states.filter_map(|state| state.terminated.as_ref());
        if exits.any(|exit| exit.reason.as_deref() == Some(RESTART_ALL_REASON))
            && i64::from(reported.restart_count) == i64::from(newest.attempt) + 1
            && let Some(run) = self.record.run_mut(newest)
        {
            run.successor = Successor::RestartAll;
        }
    }

    fn restore_lost(&mut self, input: &Input<'_>) {
        for run in &mut self.record.runs {
            let may_be_newer_than_view = input.is_working && run.state == RunState::Launched;
            run.is_lost =
                !may_be_newer_than_view && !input.view.containers.iter().any(|c| run.is_of(c));
        }
        self.record
            .runs
            .retain(|run| !run.is_lost || run.state != RunState::Created);

        for run in self.record.runs.iter_mut().filter(|run| run.is_lost) {
            if !input.view.sandboxes.iter().any(|s| s.id.0 == run.sandbox) {
                run.sandbox.clear();
            }

            // An exit that was not observed counts as a failure (`convertToAPIContainerStatuses`).
            let created = WallTime(run.created);
            let exit = match &run.state {
                RunState::Exited(exit) => Exit::from(exit),
                _ => Exit::new(KILLED_EXIT_CODE, Some(created), input.now).with_reason(
                    "ContainerStatusUnknown",
                    "The container could not be found, as after a reboot of the node",
                ),
            };
            run.state = RunState::Exited(RunExit::from(&exit));

            let id = ContainerId(run.id.clone());
            let sandbox = SandboxId(run.sandbox.clone());
            let mut container = ContainerStatus::new(id, sandbox, &run.name, run.attempt, created);
            container.image.clone_from(&run.image);
            container.image_id.clone_from(&run.image_id);
            container.state = State::Exited(exit);
            self.view.containers.push(container);
        }
    }

    fn merge_results(&mut self) {
        for run in self.record.runs.iter_mut().filter(|run| !run.is_lost) {
            let id = ContainerId(run.id.clone());
            let results = self.results.probes.entry(id).or_default();
            if run.has_passed_startup || results.startup == Some(true) {
                run.has_passed_startup = true;
                results.startup = Some(true);
            }
        }
    }

    /// Drops the back-off of a changed container: it belongs to one image and one set of resources
    /// (`GetBackoffKey` in pkg/kubelet/kuberuntime/helpers.go).
    fn reset_back_offs(&mut self, specs: &[PodContainer<'_>]) {
        for container in self
            .view
            .containers
            .iter_mut()
            .filter(|c| c.state.exit().is_some())
        {
            let spec = specs.iter().find(|spec| spec.name() == container.name);
            let image = spec.and_then(|spec| spec.container.image.as_ref());
            let has_old_image = !container.image.is_empty() && image != Some(&container.image);
            if has_old_image || self.record.run(container).is_some_and(Run::is_outdated) {
                container.annotations.remove(BACK_OFF_ANNOTATION);
            }
        }
    }

    /// Lets a container that the node has killed start again without a wait, where Kubernetes does.
    fn waive_back_off(&mut self, name: &str, max: Duration) {
        let Some(carried) = self.back_off_after_kill(name, max) else {
            return;
        };
        self.carried_back_offs.insert(name.to_owned(), carried);
        for container in self.view.containers.iter_mut().filter(|c| c.name == name) {
            container.annotations.remove(BACK_OFF_ANNOTATION);
        }
    }

    /// Returns the back-off that the replacement carries, if it need not wait itself.
    ///
    /// Kubernetes replaces a container in the sync that kills it, and so measures from the exit
    /// before that run. Without such an exit, it neither waits nor raises the back-off (`doBackOff`
    /// in pkg/kubelet/kuberuntime/kuberuntime_manager.go).
    fn back_off_after_kill(&self, name: &str, max: Duration) -> Option<Duration> {
        let last = self.view.container(name).filter(|c| !self.is_lost(c))?;
        let exit = last.state.exit()?;
        let (wait, next) = back_off(last, exit, max);
        match self.successor(last) {
            Successor::ByPolicy => return None,
            // Kubernetes has then removed every run.
            Successor::RestartAll => return Some(wait),
            Successor::Replacement => {}
        }

        let mut runs = self.view.containers.iter();
        let before = runs.find(|c| c.name == name && c.attempt + 1 == last.attempt);
        let before = before.filter(|c| self.successor(c) != Successor::RestartAll);
        let Some(before) = before.and_then(|c| c.state.exit()) else {
            return Some(wait);
        };
        remaining(before.finished, wait, exit.finished)
            .is_none()
            .then_some(next)
    }
}

/// Returns the runs that a container's reported status shows, oldest first.
fn reported_runs(reported: &api::ContainerStatus, now: WallTime) -> Vec<Run> {
    let count = reported.restart_count.max(0).unsigned_abs();
    let state = reported.state.clone().unwrap_or_default();
    let has_id = reported.container_id.is_some();
    let current = Run {
        name: reported.name.clone(),
        attempt: count,
        id: runtime_id(&reported.container_id).to_owned(),
        image: reported.image.clone(),
        image_id: reported.image_id.clone(),
        created: now.0,
        ..Run::default()
    };
    let mut runs = Vec::new();

    // In a back-off, the ID and the count are still those of the run in `lastState`.
    let last_attempt = count.checked_sub(u32::from(!has_id || state.waiting.is_none()));
    let last = reported
        .last_state
        .as_ref()
        .and_then(|s| s.terminated.as_ref());
    if let Some((attempt, last)) = last_attempt.zip(last) {
        runs.push(Run {
            attempt,
            id: runtime_id(&last.container_id).to_owned(),
            state: reported_exit(last, now),
            successor: reported_successor(reported),
            ..current.clone()
        });
    }

    if has_id && let Some(terminated) = &state.terminated {
        runs.push(Run {
            state: reported_exit(terminated, now),
            ..current
        });
    } else if has_id && let Some(running) = &state.running {
        runs.push(Run {
            state: RunState::Running,
            created: running.started_at.as_ref().map_or(now.0, nanoseconds),
            ..current
        });
    }
    runs
}

/// Returns the successor of the run in `lastState`, whose restart was already decided.
fn reported_successor(reported: &api::ContainerStatus) -> Successor {
    let state = reported.state.as_ref();
    match state.and_then(|s| s.waiting.as_ref()?.reason.as_deref()) {
        Some(RESTART_ALL_REASON) => Successor::RestartAll,
        _ => Successor::Replacement,
    }
}

fn reported_exit(terminated: &api::ContainerStateTerminated, now: WallTime) -> RunState {
    RunState::Exited(RunExit {
        code: terminated.exit_code,
        signal: terminated.signal,
        reason: terminated.reason.clone().unwrap_or_default(),
        message: terminated.message.clone().unwrap_or_default(),
        started: terminated.started_at.as_ref().map(nanoseconds),
        finished: terminated.finished_at.as_ref().map_or(now.0, nanoseconds),
    })
}

/// Returns the ID in `<runtime>://<id>`, or an empty string.
fn runtime_id(reported: &Option<String>) -> &str {
    let parts = reported.as_deref().and_then(|id| id.split_once("://"));
    parts.map_or("", |(_, id)| id)
}

pub(super) fn nanoseconds(time: &Time) -> u64 {
    u64::try_from(time.0.as_nanosecond().max(0)).unwrap_or(u64::MAX)
}
