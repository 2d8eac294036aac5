//! The part of a sync that stops containers and pods (Kubernetes: `SyncTerminatingPod` and
//! `SyncTerminatedPod`).
//!
//! Source: `pkg/kubelet/kubelet.go`.

use super::{pod_sync::PodSync, probe_workers, report, storage, work};
use crate::{
    agent::worker_state::{Cleanup, Progress},
    containers::{checkpoint, hooks, termination},
    lifecycle::{
        Input, Request,
        actions::PodSyncState,
        record::{Life, StopCause, Successor},
        stops::{StopAction, StopStage},
    },
    spec::containers::pod_container,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::Next;
use luthier_env::lock;
use luthier_runtime::ContainerStatus;
use std::sync::Arc;

impl PodSync<'_> {
    /// Terminates and removes a pod that is not in its source. Returns `None` once nothing is left.
    pub(super) fn clean_up(&self) -> Option<Next> {
        lock(&self.state).queued = None;

        let exists = !(self.view.sandboxes.is_empty() && self.view.containers.is_empty());
        if !exists && lock(&self.state).cleanup == Cleanup::Removed {
            self.cx.stop_child("delete");
            return None;
        }

        let known = lock(&self.state).pod.clone();
        if exists || known.is_some() || self.is_working || self.has_devices() {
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

        if !self.cx.running("sandbox") {
            let view = self.view.clone();
            self.spawn(
                "remove",
                "the pod is not in its source",
                |agent, state| async move {
                    work::remove(&agent, &state, known.as_deref(), &view).await;
                },
            );
        }
        Some(Next::Done)
    }

    /// Cancels the setup of an ending pod, and tears it down once its containers have exited.
    pub(super) fn terminate(&self, pod: Option<&Arc<Pod>>, life: &Life) {
        for child in [
            "work",
            "post-start",
            "refresh",
            "resize",
            "storage",
            "volumes",
        ] {
            self.cx.stop_child(child);
        }

        let has_ended = matches!(life, Life::Terminated(_));
        let mut worker = lock(&self.state);
        let before = worker.progress;
        let is_torn_down = has_ended && worker.cleanup >= Cleanup::TornDown;
        worker.progress = if has_ended {
            before.max(Progress::Ended)
        } else {
            Progress::Ending
        };
        worker.withdraw_failures();
        drop(worker);

        if has_ended != (before >= Progress::Ended) {
            self.agent.pods.requests_changed.notify_one();
        }
        if before == Progress::Live && self.agent.directories.root.is_some() {
            let uid = self.view.pod_uid.clone();
            self.spawn("checkpoint", "the pod ends", |agent, _| async move {
                checkpoint::retire_pod(&agent.directories, &uid).await;
            });
        }

        // A container that the cancelled setup has just started must get its grace period.
        let is_quiet = !self.is_working
            && self
                .view
                .containers
                .iter()
                .all(|c| c.state.exit().is_some());
        if is_quiet && !is_torn_down {
            let pod = pod.cloned();
            let view = self.view.clone();
            self.spawn(
                "sandbox",
                "all containers have exited",
                |agent, state| async move {
                    work::tear_down(&agent, &state, pod.as_deref(), &view).await;
                },
            );
        }
    }

    /// Takes the last steps of a pod that has ended.
    pub(super) fn finish(&self, pod: &Arc<Pod>, is_evicted: bool, has_final_status: bool) {
        if lock(&self.state).cleanup < Cleanup::TornDown {
            return;
        }

        // The status cannot come first if the full disk is also the API's.
        let may_reclaim = has_final_status || lock(&self.state).is_failing("pod-status");
        let is_freed = !is_evicted || (may_reclaim && storage::reclaim(self));
        if has_final_status && is_freed {
            lock(&self.state).progress = Progress::Settled;
        }
        if has_final_status && pod.metadata.deletion_timestamp.is_some() {
            report::delete(self, pod);
        }
    }

    /// Gives each stop the child task for its stage, and ends the tasks of finished stops.
    pub(super) fn sync_stops(&self, pod: &Arc<Pod>, stops: &[StopAction]) {
        let earlier = std::mem::replace(&mut lock(&self.state).stops, stops.to_vec());
        for old in earlier
            .iter()
            .filter(|old| stops.iter().all(|new| new.id != old.id))
        {
            self.cx.stop_child(&child_name(old));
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

    fn begin_stage(&self, pod: Arc<Pod>, container: ContainerStatus, action: &StopAction) {
        let child = child_name(action);
        self.cx.stop_child(&child);

        let left = action.stop.grace.left(self.agent.env.wall());
        let deadline = self.agent.env.now() + left;
        let uid = self.view.pod_uid.clone();
        tracing::debug!(container = container.name, reason = ?action.stop.cause, stage = ?action.stage, ?left, "stopping a container");
        match action.stage {
            StopStage::PreStop => {
                self.spawn(&child, "the preStop hook is due", |agent, _| async move {
                    hooks::pre_stop(agent.hook_runner(), &pod, &container, left).await;
                    agent
                        .records
                        .update(&uid, |record| record.finish_pre_stop(&container.id));
                });
            }
            StopStage::AwaitTurn => {}
            StopStage::Signal => {
                self.spawn(&child, "the stop signal is due", |agent, _| async move {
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

fn child_name(action: &StopAction) -> String {
    format!("stop {}", action.id)
}
