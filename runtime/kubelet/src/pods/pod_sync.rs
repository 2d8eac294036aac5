//! One sync of one pod (Kubernetes: `SyncPod` and `SyncTerminatingPod`).

use super::{
    admit, files, probing,
    report::{self, StatusSync},
    resize, storage, work,
    worker_state::{PodWorkerState, lock},
};
use crate::{
    actions::{
        ContainerToStop, PodActions, StatusReason, StopReason, compute_pod_actions, format_pod,
    },
    admission::{
        self,
        capacity::{AdmissionState, is_terminal},
    },
    agent::Agent,
    checkpoint,
    fetch::{is_projected, volumes},
    network,
    pod_containers::{pod_container, pod_containers},
    probe::ProbeType,
    sandbox,
    status::{StatusContext, pod_status, unstarted_status, with_recursive_read_only},
    termination::{grace, grace_period, next_to_stop, stop_container},
    termination_message::add_termination_messages,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{Ctx, Next};
use luthier_env::{MonotonicTime, WallTime};
use luthier_kube::Objects;
use luthier_runtime::{ContainerId, ContainerStatus, Feature, PodStatus, State};
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The context of one sync of one pod.
pub(super) struct PodSync<'a> {
    pub(super) agent: &'a Arc<Agent>,
    pub(super) pods: &'a Objects<Pod>,
    pub(super) cx: &'a Ctx,
    pub(super) view: PodStatus,
    pub(super) state: Arc<Mutex<PodWorkerState>>,
}

impl PodSync<'_> {
    /// Syncs a pod that exists in the API.
    pub(super) async fn sync_pod(mut self, pod: Arc<Pod>) -> Next {
        let mut messages = std::mem::take(&mut lock(&self.state).messages);
        add_termination_messages(self.agent, &pod, &mut self.view, &mut messages).await;
        let (now, wall) = (self.agent.env.now(), self.agent.env.wall());
        let terminal = is_terminal(&pod);
        let deleted = pod.metadata.deletion_timestamp.is_some();
        if !terminal
            && !deleted
            && let Err(wait) = admit::decide(&self, &pod, now)
        {
            return Next::After(wait);
        }
        let (expired, left) = deadline(&pod, wall);
        let verdict = lock(&self.state)
            .verdict
            .clone()
            .or(expired)
            .filter(|_| !terminal);
        let must_stop = terminal || deleted || verdict.is_some();
        let (pod, deferred) = resize::allocate(&self, &pod, must_stop);

        let sync_state = {
            let mut state = lock(&self.state);
            let before = state.pod.replace(pod.clone());
            if before.is_none_or(|before| !Arc::ptr_eq(&before, &pod)) {
                state.files_changed.notify_one();
            }
            state.messages = messages;
            self.prune_state(&mut state);
            state.sync_state.clone()
        };
        let mut actions = if must_stop {
            PodActions::default()
        } else {
            compute_pod_actions(&pod, &self.view, &sync_state, wall)
        };
        let terminating = must_stop || actions.finished;
        let reported = pod.status.as_ref().and_then(|s| s.reason.as_deref());
        let evicted = verdict.as_ref().map(|v| &*v.reason).or(reported) == Some(storage::EVICTED);
        let mut ended = false;
        if terminating {
            let time = if evicted {
                storage::EVICTION_GRACE_PERIOD
            } else {
                grace(&pod)
            };
            ended = self.terminate(Some(&pod), time, now);
        } else {
            resize::apply(&self, &pod, &mut actions);
            storage::watch(&self, &pod);
            for stop in &actions.stop {
                self.kill_container(&pod, stop, now);
            }
            self.report_back_off(&pod, &actions);
            self.refuse_if_unsupported(&pod, &mut actions);
            self.start_work(&pod, &actions, now);
            self.follow_files(&pod);
        }
        {
            let mut tracker = lock(&self.agent.tracker);
            match (terminal || ended, terminating) {
                (true, _) => tracker.release(&self.view.pod_uid),
                (false, true) => tracker.set_state(&self.view.pod_uid, AdmissionState::Terminating),
                (false, false) => tracker.set_state(&self.view.pod_uid, AdmissionState::Active),
            }
        }
        self.report_notices(&pod);
        self.hide_until_post_start();
        probing::sync_probes(&self, &pod, &sync_state, terminating, wall);

        let context = StatusContext {
            runtime: self.agent.runtime.capabilities().name.clone(),
            host_ips: self.agent.addresses.clone(),
            pod_ips: self.addresses(&pod),
            verdict,
            ended,
        };
        let unstarted = self.view.sandboxes.is_empty()
            && pod
                .status
                .as_ref()
                .is_none_or(|s| s.container_statuses.is_none());
        let status = if unstarted && (terminal || context.verdict.is_some()) {
            unstarted_status(&pod, context.verdict, wall)
        } else {
            let mut status = pod_status(&pod, &self.view, &sync_state, &actions, &context, wall);
            resize::report(&self, &pod, &mut status);
            let runtime = self.agent.runtime.capabilities();
            let is_possible = |image: &str| runtime.supports(image, Feature::RecursiveReadOnly);
            with_recursive_read_only(&pod, &mut status, is_possible);
            status
        };
        let mut requeue_after = [actions.again, left, deferred].into_iter().flatten().min();
        match report::status(&self, &pod, status, wall) {
            StatusSync::Synced if ended && deleted => report::delete(&self, &pod),
            StatusSync::Synced if ended && evicted => storage::reclaim(&self),
            StatusSync::Delayed(d) => requeue_after = Some(requeue_after.map_or(d, |s| s.min(d))),
            StatusSync::Synced | StatusSync::InFlight => {}
        }
        self.next(requeue_after, terminating, now)
    }

    /// Turns each of the runtime's notices into one event.
    fn report_notices(&self, pod: &Pod) {
        for container in self
            .view
            .containers
            .iter()
            .filter(|c| !c.notices.is_empty())
        {
            let (id, all) = (container.id.clone(), &container.notices);
            let reported = lock(&self.state).notices.insert(id, all.len());
            for notice in all.iter().skip(reported.unwrap_or(0)) {
                if let Some(pod_container) = pod_container(pod, &container.name) {
                    self.agent.record_container_event(
                        pod,
                        &pod_container,
                        true,
                        "RuntimeLimited",
                        notice,
                    );
                }
            }
        }
    }

    /// Keeps a container from being probed or reported as running until its postStart hook has
    /// succeeded.
    fn hide_until_post_start(&mut self) {
        let pending = &lock(&self.state).post_start_pending;
        for container in &mut self.view.containers {
            if container.state.is_running()
                && pending.get(&container.name) == Some(&container.attempt)
            {
                container.state = State::Created;
            }
        }
    }

    /// Terminates and removes a pod that is not in the API. Returns true once nothing of it is
    /// left.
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
        if !exists || self.terminate(pod.as_deref(), time, now) {
            let (agent, state) = (self.agent.clone(), self.state.clone());
            let (view, pod) = (self.view.clone(), pod);
            self.cx.child("remove", async move {
                work::remove(&agent, &state, pod.as_deref(), &view).await;
            });
        }
        false
    }

    /// Stops the containers in order, and then the sandbox. Returns true once all have stopped.
    fn terminate(&self, pod: Option<&Pod>, grace: Duration, now: MonotonicTime) -> bool {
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
        // A sandbox that died by itself may still have its addresses.
        let network = &self.agent.network;
        let mut sandboxes = self.view.sandboxes.iter();
        let Some(live) = sandboxes
            .find(|s| s.ready || network.needs_detach(&s.id))
            .cloned()
        else {
            return true;
        };
        let (agent, pod, uid) = (self.agent.clone(), pod.cloned(), self.view.pod_uid.clone());
        let state = self.state.clone();
        self.cx.child("sandbox", async move {
            work::stop_sandbox(&agent, &state, pod.as_ref(), &uid, &live).await;
        });
        false
    }

    /// Stops a container while its pod keeps running.
    fn kill_container(&self, pod: &Pod, stop: &ContainerToStop, now: MonotonicTime) {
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
        let state = self.state.clone();
        self.cx.child(child, async move {
            let hook = before.is_none();
            if !stop_container(&agent, pod.as_ref(), &container, hook, deadline).await {
                lock(&state).stopping.remove(&id); // the next sync retries
            }
        });
    }

    /// Leaves a pod Pending, with the reason in its status, if it needs a new sandbox and would no
    /// longer be admitted. It starts again once the node's settings allow it.
    fn refuse_if_unsupported(&self, pod: &Pod, actions: &mut PodActions) {
        let admitted = lock(&self.state).admitted_generation;
        if actions.sandbox.is_none() || (admitted.is_some() && admitted == pod.metadata.generation)
        {
            return;
        }
        let Err(admission::Rejection { message: why, .. }) = admission::check_spec(self.agent, pod)
        else {
            return;
        };
        actions.sandbox = None;
        let waiting = StatusReason::new("CreateContainerConfigError", &why);
        for pod_container in pod_containers(pod) {
            actions
                .waiting
                .insert(pod_container.name().to_owned(), waiting.clone());
        }
        if !std::mem::replace(&mut lock(&self.state).refused, true) {
            self.agent
                .record_event(pod, true, "FailedCreatePodSandBox", why);
        }
    }

    fn follow_files(&self, pod: &Arc<Pod>) {
        let started = !self.view.containers.is_empty() || lock(&self.state).refreshed.is_some();
        let has_files = self.agent.has_files() && volumes(pod).any(is_projected);
        if started && has_files && !self.cx.running("refresh") {
            let (agent, state, pod) = (self.agent.clone(), self.state.clone(), pod.clone());
            self.cx.child("refresh", async move {
                files::follow(&agent, &state, &pod).await;
            });
        }
    }

    fn start_work(&self, pod: &Arc<Pod>, actions: &PodActions, now: MonotonicTime) {
        let ready = self.view.sandbox().filter(|s| s.ready);
        let nothing = actions.sandbox.is_none()
            && actions.start.is_empty()
            && actions.remove.is_empty()
            && ready.is_none_or(|s| network::addresses(self.agent, s).is_some());
        let setup_back_off = lock(&self.state).setup_back_off;
        let waits = nothing || setup_back_off.is_some_and(|(until, _)| until > now);
        if waits {
            return;
        }
        let (agent, state, pod) = (self.agent.clone(), self.state.clone(), pod.clone());
        let (view, actions) = (self.view.clone(), actions.clone());
        self.cx.child("work", async move {
            work::work(&agent, &state, &pod, &view, &actions).await;
        });
    }

    fn report_back_off(&self, pod: &Pod, actions: &PodActions) {
        for (name, waits) in &actions.waiting {
            if waits.reason != "CrashLoopBackOff" {
                continue;
            }
            let Some(last) = self.view.container(name) else {
                continue;
            };
            if lock(&self.state).back_off_reported.insert(last.id.clone())
                && let Some(pod_container) = pod_container(pod, name)
            {
                let of = format_pod(pod);
                let note = format!("Back-off restarting failed container {name} in pod {of}");
                self.agent
                    .record_container_event(pod, &pod_container, true, "BackOff", note);
            }
        }
    }

    /// Drops the state of containers that no longer exist, and records the sandbox's addresses.
    fn prune_state(&self, state: &mut PodWorkerState) {
        let exists = |id: &ContainerId| self.view.by_id(id).is_some();
        state.sync_state.probes.retain(|id, _| exists(id));
        state.sync_state.replaced.retain(|id| exists(id));
        state.stopping.retain(|id, _| exists(id));
        state.back_off_reported.retain(|id| exists(id));
        state.notices.retain(|id, _| exists(id));
        let ready = self.view.sandbox().filter(|s| s.ready);
        if let Some(addresses) = ready.and_then(|s| network::addresses(self.agent, s)) {
            state.addresses = Some(addresses);
        }
    }

    /// Returns the pod's addresses, or those in its API status while it has none.
    fn addresses(&self, pod: &Pod) -> Vec<IpAddr> {
        let now = lock(&self.state).addresses.clone();
        now.unwrap_or_else(|| {
            if sandbox::uses_host_network(pod) {
                return self.agent.addresses.clone();
            }
            let old = pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten());
            old.filter_map(|ip| ip.ip.parse().ok()).collect()
        })
    }

    /// Returns the time of the next sync in the absence of events.
    fn next(&self, mut after: Option<Duration>, terminating: bool, now: MonotonicTime) -> Next {
        let mut sooner = |d: Duration| after = Some(after.map_or(d, |a| a.min(d)));
        if terminating {
            return after.map_or(Next::Done, Next::After);
        }
        let state = lock(&self.state);
        if let Some((until, _)) = state.setup_back_off.filter(|(until, _)| *until > now) {
            sooner(until - now);
        }
        after.map_or(Next::Done, Next::After)
    }
}

/// Checks `activeDeadlineSeconds`. Returns the failure reason if the deadline has passed, or else
/// the time that is left.
pub(crate) fn deadline(pod: &Pod, now: WallTime) -> (Option<StatusReason>, Option<Duration>) {
    let limit = pod.spec.as_ref().and_then(|s| s.active_deadline_seconds);
    let started = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
    let (Some(limit), Some(started)) = (limit, started) else {
        return (None, None);
    };
    let until = (i128::from(started.0.as_second()) + i128::from(limit)) * 1_000_000_000;
    match u64::try_from((until - i128::from(now.0)).min(i64::MAX.into())) {
        Ok(left) if left > 0 => (None, Some(Duration::from_nanos(left))),
        _ => {
            let why = "Pod was active on the node longer than the specified deadline";
            (Some(StatusReason::new("DeadlineExceeded", why)), None)
        }
    }
}
