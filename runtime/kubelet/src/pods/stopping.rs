//! The part of a sync that stops containers and pods (Kubernetes: `SyncTerminatingPod` and
//! `SyncTerminatedPod`).
//!
//! Source: `pkg/kubelet/kubelet.go`.

use super::{pod_sync::PodSync, probe_workers, report, storage, work, worker::Activity};
use crate::{
    containers::{checkpoint, hooks, termination},
    lifecycle::{
        Input, Request,
        actions::PodSyncState,
        record::{Life, StopCause, Successor},
        stage::Stage,
        stops::{StopAction, StopStage},
        task::Task,
    },
    spec::containers::pod_container,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::Next;
use luthier_runtime::ContainerStatus;
use std::sync::Arc;

impl PodSync<'_> {
    /// Terminates and removes a pod that is not in its source. Returns `None` once nothing is left.
    pub(super) fn clean_up(&mut self) -> Option<Next> {
        self.worker.status.withdraw();

        let exists = !(self.view.sandboxes.is_empty() && self.view.containers.is_empty());
        if !exists && matches!(self.worker.stage, Stage::Removed) {
            self.cancel(&Task::Delete);
            return None;
        }

        let known = self.worker.held.pod().cloned();
        if exists || known.is_some() || self.underway.work || self.has_devices() {
            let pod = known.clone().unwrap_or_default();
            let results = PodSyncState::default();
            let step = self.step(&Input {
                request: Some(Request::Remove),
                ..self.input(&pod, &results)
            });
            self.sync_stops(&pod, &step.stops);
            probe_workers::sync_probes(self, &pod, &[]);
            self.terminate(known.as_ref(), &step.record.life);
            if !matches!(step.record.life, Life::Terminated(_)) {
                return Some(step.actions.again.map_or(Next::Done, Next::After));
            }
        }

        if !self.is_running(&Task::TearDown) {
            let view = self.view.clone();
            self.spawn(
                Task::Remove,
                "the pod is not in its source",
                |agent, link| async move {
                    work::remove(&agent, &link, known.as_deref(), &view).await;
                },
            );
        }
        Some(Next::Done)
    }

    /// Cancels the setup of an ending pod, and tears it down once its containers have exited.
    pub(super) fn terminate(&mut self, pod: Option<&Arc<Pod>>, life: &Life) {
        for task in &Task::OF_LIVE_POD {
            self.cancel(task);
        }
        self.worker.checks.withdraw();

        let was_live = self.worker.stage.is_live();
        self.worker.stage.follow(life);
        self.worker.publish(self.agent);
        if was_live && self.agent.directories.root.is_some() {
            let uid = self.view.pod_uid.clone();
            self.spawn(
                Task::RetireCheckpoint,
                "the pod ends",
                |agent, _| async move {
                    checkpoint::retire_pod(&agent.directories, &uid).await;
                },
            );
        }

        // A container that the cancelled setup has just started must get its grace period.
        let is_quiet = !self.underway.work
            && self
                .view
                .containers
                .iter()
                .all(|c| c.state.exit().is_some());
        if is_quiet && !self.worker.stage.is_torn_down() {
            let pod = pod.cloned();
            let view = self.view.clone();
            self.spawn(
                Task::TearDown,
                "all containers have exited",
                |agent, link| async move {
                    work::tear_down(&agent, &link, pod.as_deref(), &view).await;
                },
            );
        }
    }

    /// Takes the last steps of a pod that has ended.
    pub(super) fn finish(&mut self, pod: &Arc<Pod>, is_evicted: bool, has_final_status: bool) {
        if !self.worker.stage.is_torn_down() {
            return;
        }

        // The status cannot come first if the full disk is also the API's.
        let may_reclaim = has_final_status || self.worker.checks.contains(Activity::Status);
        let is_freed = !is_evicted || (may_reclaim && storage::reclaim(self));
        if has_final_status && is_freed {
            self.worker.stage.settle();
        }
        if has_final_status && pod.metadata.deletion_timestamp.is_some() {
            report::delete(self, pod);
        }
    }

    /// Gives each stop the child task for its stage, and ends the tasks of finished stops.
    pub(super) fn sync_stops(&mut self, pod: &Arc<Pod>, stops: &[StopAction]) {
        let earlier = std::mem::replace(&mut self.worker.seen.stops, stops.to_vec());
        for old in earlier
            .iter()
            .filter(|old| stops.iter().all(|new| new.id != old.id))
        {
            self.cancel(&Task::Stop(old.id.clone()));
        }

        for action in stops {
            let Some(container) = self.view.by_id(&action.id) else {
                continue;
            };
            match earlier.iter().find(|old| old.id == action.id) {
                None => self.report_kill(pod, container, action),
                Some(old) if old == action => continue,
                Some(old) if old.stage == StopStage::PreStop => {
                    // A shorter grace period does not run the hook again.
                    if action.stage == StopStage::PreStop {
                        continue;
                    }
                    if !action.stop.has_run_pre_stop {
                        hooks::report_pre_stop_timeout(&self.agent.events, pod, container);
                    }
                }
                Some(_) => {}
            }
            self.begin_stage(pod.clone(), container.clone(), action);
        }
    }

    fn begin_stage(&mut self, pod: Arc<Pod>, container: ContainerStatus, action: &StopAction) {
        let task = Task::Stop(action.id.clone());
        self.cancel(&task);

        let left = action.stop.grace.left(self.agent.env.wall());
        let deadline = self.agent.env.now() + left;
        let uid = self.view.pod_uid.clone();
        tracing::debug!(container = container.name, reason = ?action.stop.cause, stage = ?action.stage, ?left, "stopping a container");
        match action.stage {
            StopStage::PreStop => {
                self.spawn(task, "the preStop hook is due", |agent, _| async move {
                    hooks::pre_stop(agent.hook_runner(), &pod, &container, left).await;
                    agent
                        .records
                        .update(&uid, |record| record.finish_pre_stop(&container.id));
                });
            }
            StopStage::AwaitTurn => {}
            StopStage::Signal => {
                self.spawn(task, "the stop signal is due", |agent, _| async move {
                    termination::signal(&agent.env, &*agent.runtime, &container.id, deadline).await;
                });
            }
        }
    }

    fn report_kill(&self, pod: &Pod, container: &ContainerStatus, action: &StopAction) {
        let name = &container.name;
        let Some(spec) = pod_container(pod, name) else {
            return;
        };
        let then = match action.successor {
            Successor::ByPolicy => "",
            Successor::Replacement | Successor::RestartAll => ", will be restarted",
        };
        let note = match action.stop.cause {
            StopCause::Changed => format!("Container {name} definition changed{then}"),
            StopCause::LivenessProbe => format!("Container {name} failed liveness probe{then}"),
            StopCause::StartupProbe => format!("Container {name} failed startup probe{then}"),
            StopCause::PostStartHook => "FailedPostStartHook".to_owned(),
            StopCause::RestartAll => format!("Stopping container {name} to restart all containers"),
            StopCause::SandboxDied | StopCause::PodEnds => format!("Stopping container {name}"),
        };
        self.agent
            .events
            .about_container(pod, &spec, false, "Killing", note);
    }
}
