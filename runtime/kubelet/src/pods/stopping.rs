//! The part of a sync that stops containers and pods (Kubernetes: `SyncTerminatingPod` and
//! `SyncTerminatedPod`).

use super::{pod_sync::PodSync, work};
use crate::{
    checkpoint,
    lifecycle::{
        actions::{ContainerToStop, PodActions, StopReason},
        probes::ProbeType,
    },
    locks::lock,
    pod_containers::pod_container,
    pod_spec::grace_period,
    termination::{grace, next_to_stop, stop_container},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::MonotonicTime;
use luthier_runtime::ContainerStatus;
use std::time::Duration;

/// The time after its deadline at which a container that still runs is stopped again. A daemon that
/// restarts forgets the kill that it had scheduled.
const REPEAT_STOP_DELAY: Duration = Duration::from_secs(10);

impl PodSync<'_> {
    /// Terminates and removes a pod that is not in its source. Returns true once nothing is left.
    pub(super) fn clean_up(&self) -> bool {
        let now = self.agent.env.now();
        let (pod, clean) = {
            let state = lock(&self.state);
            (state.pod.clone(), state.clean)
        };
        let exists = !(self.view.sandboxes.is_empty() && self.view.containers.is_empty());
        if !exists && clean {
            return true;
        }
        let time = match &pod {
            Some(pod) if pod.metadata.deletion_timestamp.is_some() => grace(pod),
            _ => Duration::ZERO,
        };
        let is_unknown = !exists && pod.is_none() && !self.is_working;
        let ended = is_unknown || self.terminate(pod.as_deref(), time, now);
        if ended && !self.cx.running("sandbox") {
            let (agent, state) = (self.agent.clone(), self.state.clone());
            let (view, pod) = (self.view.clone(), pod);
            self.cx.child("remove", async move {
                work::remove(&agent, &state, pod.as_deref(), &view).await;
            });
        }
        false
    }

    /// Stops the containers in order, and then the sandbox. Returns true once all have stopped.
    pub(super) fn terminate(&self, pod: Option<&Pod>, grace: Duration, now: MonotonicTime) -> bool {
        for child in ["work", "refresh", "resize", "storage"] {
            self.cx.stop_child(child);
        }
        let begins = lock(&self.state).deadline.is_none();
        if begins && self.agent.root.is_some() {
            let (agent, uid) = (self.agent.clone(), self.view.pod_uid.clone());
            self.cx.child("checkpoint", async move {
                checkpoint::remove_pod(&agent, &uid).await;
            });
        }
        let deadline = {
            let mut state = lock(&self.state);
            let until = state.deadline.map_or(now + grace, |d| d.min(now + grace));
            state.deadline = Some(until);
            state.withdraw_failures();
            until
        };
        for container in next_to_stop(pod, &self.view) {
            let note = format!("Stopping container {}", container.name);
            self.stop_container(pod, container, deadline, &note);
        }
        if self
            .view
            .containers
            .iter()
            .any(|c| c.state.exit().is_none())
        {
            return false;
        }
        // A sandbox that died by itself may still have its addresses and volumes.
        let network = &self.agent.network;
        let ended = !self
            .view
            .sandboxes
            .iter()
            .any(|s| s.ready || network.needs_detach(&s.id));
        let is_done = ended && lock(&self.state).torn_down;
        if !is_done && !self.cx.running("sandbox") {
            let (agent, state) = (self.agent.clone(), self.state.clone());
            let (pod, view) = (pod.cloned(), self.view.clone());
            self.cx.child("sandbox", async move {
                work::tear_down(&agent, &state, pod.as_ref(), &view).await;
            });
        }
        if std::mem::replace(&mut lock(&self.state).ended, ended) != ended {
            self.agent.pods.requests_changed.notify_one();
        }
        ended
    }

    /// Stops the containers that outlived their sandbox, and delays the next sandbox until then.
    pub(super) fn vacate_dead_sandbox(
        &self,
        pod: &Pod,
        actions: &mut PodActions,
        now: MonotonicTime,
    ) {
        if actions.sandbox.is_none() {
            return;
        }
        for container in next_to_stop(Some(pod), &self.view) {
            actions.sandbox = None;
            lock(&self.state)
                .sync_state
                .replaced
                .insert(container.id.clone());
            let note = format!("Stopping container {}", container.name);
            self.stop_container(Some(pod), container, now + grace(pod), &note);
        }
    }

    /// Ends the tasks that stop containers which have exited.
    pub(super) fn end_finished_stops(&self) {
        lock(&self.state).stopping.retain(|id, _| {
            let is_alive = self
                .view
                .by_id(id)
                .is_some_and(|c| c.state.exit().is_none());
            if !is_alive {
                self.cx.stop_child(&format!("stop {id}"));
            }
            is_alive
        });
    }

    /// Stops a container while its pod keeps running.
    pub(super) fn kill_container(&self, pod: &Pod, stop: &ContainerToStop, now: MonotonicTime) {
        let Some(container) = self.view.by_id(&stop.id) else {
            return;
        };
        let pod_container = pod_container(pod, &stop.name);
        let probe = match stop.why {
            StopReason::Liveness => Some(ProbeType::Liveness),
            StopReason::Startup => Some(ProbeType::Startup),
            StopReason::Changed => None,
        };
        let own = probe.and_then(|q| {
            let probe = q.of(&pod_container.as_ref()?.container)?;
            probe.termination_grace_period_seconds
        });
        let time = own.map_or_else(|| grace(pod), grace_period);
        let why = match stop.why {
            StopReason::Changed => "definition changed",
            StopReason::Liveness => "failed liveness probe",
            StopReason::Startup => "failed startup probe",
        };
        let then = if stop.replace {
            ", will be restarted"
        } else {
            ""
        };
        if stop.replace {
            lock(&self.state)
                .sync_state
                .replaced
                .insert(stop.id.clone());
        }
        if stop.why == StopReason::Changed {
            lock(&self.state).changed.insert(stop.id.clone());
        }
        let note = format!("Container {} {why}{then}", stop.name);
        // Keep the first deadline, so that later syncs do not extend it.
        let until = lock(&self.state).stopping.get(&stop.id).copied();
        self.stop_container(Some(pod), container, until.unwrap_or(now + time), &note);
    }

    /// Stops a container by `deadline`. A repeated call has an effect only with an earlier
    /// deadline, and then skips the preStop hook.
    fn stop_container(
        &self,
        pod: Option<&Pod>,
        container: &ContainerStatus,
        deadline: MonotonicTime,
        note: &str,
    ) {
        let id = container.id.clone();
        let before = {
            let mut state = lock(&self.state);
            match state.stopping.get(&id) {
                Some(until) if *until <= deadline => return,
                _ => state.stopping.insert(id.clone(), deadline),
            }
        };
        let child = format!("stop {id}");
        self.cx.stop_child(&child);
        if before.is_none()
            && let Some(pod) = pod
            && let Some(pod_container) = pod_container(pod, &container.name)
        {
            self.agent
                .record_container_event(pod, &pod_container, false, "Killing", note);
        }
        let (agent, pod, container) = (self.agent.clone(), pod.cloned(), container.clone());
        self.cx.child(child, async move {
            let mut hook = before.is_none();
            loop {
                if stop_container(&agent, pod.as_ref(), &container, hook, deadline).await {
                    agent
                        .env
                        .sleep((deadline - agent.env.now()) + REPEAT_STOP_DELAY)
                        .await;
                }
                hook = false;
            }
        });
    }
}
