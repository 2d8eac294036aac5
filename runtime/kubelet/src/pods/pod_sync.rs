//! One sync of one pod (Kubernetes: `SyncPod`).

use super::{
    admit, files, probing,
    report::{self, StatusSync},
    resize, storage, work,
};
use crate::{
    admission,
    agent::{Agent, pod_manager::Termination, worker_state::PodWorkerState},
    capacity::{AdmissionState, is_terminal},
    lifecycle::{
        actions::{PodActions, PodSyncState, StatusReason, compute_pod_actions, format_pod},
        status::{
            StatusContext, pod_status, unstarted_status, with_disruption, with_recursive_read_only,
        },
    },
    locks::lock,
    network,
    pod_containers::{BACK_OFF_ANNOTATION, pod_container, pod_containers},
    pod_spec::{self, is_projected, volumes},
    rejection::Rejection,
    runtime_class,
    termination::grace,
    termination_message::add_termination_messages,
};
use k8s_openapi::api::core::v1::{self as api, Pod};
use luthier_core::{Ctx, Next};
use luthier_env::{MonotonicTime, WallTime};
use luthier_runtime::{ContainerId, Feature, PodStatus, State};
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The context of one sync of one pod.
pub(super) struct PodSync<'a> {
    pub(super) agent: &'a Arc<Agent>,
    pub(super) cx: &'a Ctx,
    pub(super) view: PodStatus,
    /// Whether `work` or `resize` ran when `view` was requested. The view may then lack their
    /// effects, and starts neither: their end triggers another sync.
    pub(super) is_working: bool,
    pub(super) state: Arc<Mutex<PodWorkerState>>,
}

impl PodSync<'_> {
    /// Syncs a pod that exists in its source.
    pub(super) async fn sync_pod(mut self, pod: Arc<Pod>) -> Next {
        runtime_class::adopt(self.agent, &pod, &self.view);
        let mut messages = std::mem::take(&mut lock(&self.state).messages);
        add_termination_messages(self.agent, &pod, &mut self.view, &mut messages).await;
        let (now, wall) = (self.agent.env.now(), self.agent.env.wall());
        let terminal = is_terminal(&pod);
        let deleted = pod.metadata.deletion_timestamp.is_some();
        let termination = lock(&self.state).termination.clone();
        let is_stopped = terminal || deleted || termination.is_some();
        if !is_stopped && let Err(wait) = admit::decide(&self, &pod, now) {
            return Next::After(wait);
        }
        let (expired, left) = deadline(&pod, wall);
        let verdict = lock(&self.state)
            .verdict
            .clone()
            .or(expired)
            .filter(|_| !terminal);
        let must_stop = is_stopped || verdict.is_some();
        let (pod, deferred) = resize::allocate(&self, &pod, must_stop);
        lock(&self.state).messages = messages;
        let sync_state = self.observe(&pod);

        let mut actions = if must_stop {
            PodActions::default()
        } else {
            compute_pod_actions(&pod, &self.view, &sync_state, wall)
        };
        let terminating = must_stop || actions.finished;
        let (mut ended, mut retry) = (false, None);
        if terminating {
            let bound = termination.as_ref().and_then(|t| t.grace);
            ended = self.terminate(
                Some(&pod),
                grace(&pod).min(bound.unwrap_or(Duration::MAX)),
                now,
            );
        } else {
            retry = resize::apply(&self, &pod, &mut actions);
            storage::watch(&self, &pod);
            for stop in &actions.stop {
                self.kill_container(&pod, stop, now);
            }
            self.report_back_off(&pod, &actions);
            self.vacate_dead_sandbox(&pod, &mut actions, now);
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

        // The scheduler counts a terminal pod's resources as free, so the phase waits for the end.
        let termination = termination.filter(|_| ended && !terminal);
        let requested = termination
            .as_ref()
            .map(|t| StatusReason::new(&t.reason, &t.message));
        let context = StatusContext {
            runtime: runtime_class::capabilities(self.agent, &pod).name.clone(),
            host_ips: self.agent.addresses.get(),
            pod_ips: self.addresses(&pod),
            verdict: requested.or(verdict),
            ended,
        };
        let mut status = self.status(&pod, &sync_state, &actions, context, terminating, wall);
        if let Some(Termination {
            disruption: Some(message),
            ..
        }) = termination
        {
            with_disruption(&pod, &mut status, message);
        }
        let evicted = status.reason.as_deref() == Some(storage::EVICTED);
        let is_replacing = !terminating && self.is_replacing(&actions);
        let written = report::status(&self, &pod, status, is_replacing, wall);
        if ended {
            self.finish(&pod, evicted, matches!(written, StatusSync::Synced));
        }
        let delays = [actions.again, left, deferred, retry, written.delay()];
        self.next(delays.into_iter().flatten().min(), terminating, now)
    }

    /// Brings the worker's state and the view in line with this version of the pod.
    fn observe(&mut self, pod: &Arc<Pod>) -> PodSyncState {
        let state = &mut *lock(&self.state);
        if let Some(containers) = &state.final_containers {
            self.view.containers.clone_from(containers);
        }
        let before = state.pod.replace(pod.clone());
        if before.is_none_or(|before| !Arc::ptr_eq(&before, pod)) {
            state.files_changed.notify_one();
        }
        // As in Kubernetes, a back-off belongs to one image and one set of resources.
        let image = |name: &str| pod_container(pod, name)?.container.image.clone();
        let tried = &state.tried_images;
        state
            .sync_state
            .failures
            .retain(|name, _| tried.get(name) == image(name).as_ref());
        for c in self
            .view
            .containers
            .iter_mut()
            .filter(|c| c.state.exit().is_some())
        {
            let has_old_image = !c.image.is_empty() && image(&c.name).as_ref() != Some(&c.image);
            if has_old_image || state.changed.contains(&c.id) {
                c.annotations.remove(BACK_OFF_ANNOTATION);
            }
        }
        self.prune_state(state);
        state.sync_state.clone()
    }

    fn status(
        &self,
        pod: &Pod,
        sync_state: &PodSyncState,
        actions: &PodActions,
        context: StatusContext,
        terminating: bool,
        wall: WallTime,
    ) -> api::PodStatus {
        let unstarted = self.view.sandboxes.is_empty()
            && pod
                .status
                .as_ref()
                .is_none_or(|s| s.container_statuses.is_none());
        if unstarted && (is_terminal(pod) || context.verdict.is_some()) {
            return unstarted_status(pod, context.verdict, wall);
        }
        let mut status = pod_status(pod, &self.view, sync_state, actions, &context, wall);
        resize::report(self, pod, &mut status, terminating);
        let runtime = runtime_class::capabilities(self.agent, pod);
        let is_possible = |image: &str| runtime.supports(image, Feature::RecursiveReadOnly);
        with_recursive_read_only(pod, &mut status, is_possible);
        status
    }

    /// Returns whether the successor of a container whose spec changed is about to run.
    fn is_replacing(&self, actions: &PodActions) -> bool {
        let changed = &lock(&self.state).changed;
        changed
            .iter()
            .filter_map(|id| self.view.by_id(id))
            .any(|old| {
                actions
                    .start
                    .iter()
                    .any(|new| new.name == old.name && new.attempt == old.attempt + 1)
            })
    }

    /// Takes the last steps of a pod that has ended.
    fn finish(&self, pod: &Arc<Pod>, evicted: bool, has_final_status: bool) {
        let (torn_down, is_api_failing) = {
            let state = lock(&self.state);
            (state.torn_down, state.is_failing("pod-status"))
        };
        let is_freed = torn_down
            && (!evicted || ((has_final_status || is_api_failing) && storage::reclaim(self)));
        lock(&self.state).settled = has_final_status && is_freed;
        if has_final_status && torn_down && pod.metadata.deletion_timestamp.is_some() {
            report::delete(self, pod);
        }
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

    /// Leaves a pod Pending, with the reason in its status, if it needs a new sandbox and would no
    /// longer be admitted. It starts again once the node's settings allow it.
    fn refuse_if_unsupported(&self, pod: &Pod, actions: &mut PodActions) {
        let admitted = lock(&self.state).admitted_generation;
        if actions.sandbox.is_none()
            || (admitted.is_some() && admitted == pod.metadata.generation)
            || runtime_class::handler_name(self.agent, pod).is_none()
        {
            return;
        }
        let Err(Rejection { message: why, .. }) = admission::check_spec(self.agent, pod) else {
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

    pub(super) fn start_work(&self, pod: &Arc<Pod>, actions: &PodActions, now: MonotonicTime) {
        let ready = self.view.sandbox().filter(|s| s.ready);
        let nothing = actions.sandbox.is_none()
            && actions.start.is_empty()
            && actions.remove.is_empty()
            && ready.is_none_or(|s| network::addresses(self.agent, s).is_some());
        let setup_back_off = lock(&self.state).setup_back_off;
        let waits = nothing || setup_back_off.is_some_and(|(until, _)| until > now);
        if waits || self.is_working || self.cx.running("resize") {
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
        state.changed.retain(|id| exists(id));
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
            if pod_spec::uses_host_network(pod) {
                return self.agent.addresses.get();
            }
            network::reported_addresses(pod)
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
