use super::{
    admit, files,
    known::{Known, lock},
    probing,
    report::{self, Told},
    resize, storage, work,
};
use crate::{
    actions::{Actions, Stop, Waiting, Why, compute_pod_actions, described},
    admission::{
        self,
        capacity::{Standing, is_terminal},
    },
    agent::Agent,
    checkpoint,
    ending::{end_container, grace, grace_period, next_to_end},
    fetch::{is_projected, volumes},
    members::{member, members},
    message::add_messages,
    network,
    probe::Question,
    sandbox,
    status::{Surroundings, pod_status, unstarted_status, with_recursive_read_only},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{Ctx, Next};
use luthier_env::{Mono, Wall};
use luthier_kube::Objects;
use luthier_runtime::{ContainerId, ContainerView, Feature, PodView, State};
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

/// One look at one pod.
pub(super) struct Look<'a> {
    pub(super) agent: &'a Arc<Agent>,
    pub(super) pods: &'a Objects<Pod>,
    pub(super) cx: &'a Ctx,
    pub(super) view: PodView,
    pub(super) known: Arc<Mutex<Known>>,
}

impl Look<'_> {
    /// For a pod that the API has.
    pub(super) async fn tend(mut self, pod: Arc<Pod>) -> Next {
        let mut messages = std::mem::take(&mut lock(&self.known).messages);
        add_messages(self.agent, &pod, &mut self.view, &mut messages).await;
        let (now, wall) = (self.agent.env.now(), self.agent.env.wall());
        let over = is_terminal(&pod);
        let deleted = pod.metadata.deletion_timestamp.is_some();
        if !over
            && !deleted
            && let Err(wait) = admit::decide(&self, &pod, now)
        {
            return Next::After(wait);
        }
        let (late, left) = deadline(&pod, wall);
        let verdict = lock(&self.known).verdict.clone().or(late).filter(|_| !over);
        let stops = over || deleted || verdict.is_some();
        let (pod, deferred) = resize::allocate(&self, &pod, stops);

        let memory = {
            let mut known = lock(&self.known);
            let before = known.pod.replace(pod.clone());
            if before.is_none_or(|before| !Arc::ptr_eq(&before, &pod)) {
                known.files_changed.notify_one();
            }
            known.messages = messages;
            self.keep_memory(&mut known);
            known.memory.clone()
        };
        let mut actions = if stops {
            Actions::default()
        } else {
            compute_pod_actions(&pod, &self.view, &memory, wall)
        };
        let ends = stops || actions.finished;
        let reported = pod.status.as_ref().and_then(|s| s.reason.as_deref());
        let evicted = verdict.as_ref().map(|v| &*v.reason).or(reported) == Some(storage::EVICTED);
        let mut ended = false;
        if ends {
            let time = if evicted { storage::GRACE } else { grace(&pod) };
            ended = self.wind_down(Some(&pod), time, now);
        } else {
            resize::apply(&self, &pod, &mut actions);
            storage::watch(&self, &pod);
            for stop in &actions.stop {
                self.replace(&pod, stop, now);
            }
            self.tell_back_off(&pod, &actions);
            self.refuse_if_unsupported(&pod, &mut actions);
            self.start_work(&pod, &actions, now);
            self.follow_files(&pod);
        }
        {
            let mut ledger = lock(&self.agent.ledger);
            match (over || ended, ends) {
                (true, _) => ledger.release(&self.view.pod_uid),
                (false, true) => ledger.set_standing(&self.view.pod_uid, Standing::Leaving),
                (false, false) => ledger.set_standing(&self.view.pod_uid, Standing::Staying),
            }
        }
        self.report_notices(&pod);
        self.hide_until_post_start();
        probing::tend(&self, &pod, &memory, ends, wall);

        let around = Surroundings {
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
        let status = if unstarted && (over || around.verdict.is_some()) {
            unstarted_status(&pod, around.verdict, wall)
        } else {
            let mut status = pod_status(&pod, &self.view, &memory, &actions, &around, wall);
            resize::report(&self, &pod, &mut status);
            let runtime = self.agent.runtime.capabilities();
            let is_possible = |image: &str| runtime.supports(image, Feature::RecursiveReadOnly);
            with_recursive_read_only(&pod, &mut status, is_possible);
            status
        };
        let mut soon = [actions.again, left, deferred].into_iter().flatten().min();
        match report::status(&self, &pod, status, wall) {
            Told::Yes if ended && deleted => report::delete(&self, &pod),
            Told::Yes if ended && evicted => storage::reclaim(&self),
            Told::Later(d) => soon = Some(soon.map_or(d, |s| s.min(d))),
            Told::Yes | Told::Soon => {}
        }
        self.next(soon, ends, now)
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
            let reported = lock(&self.known).notices.insert(id, all.len());
            for notice in all.iter().skip(reported.unwrap_or(0)) {
                if let Some(member) = member(pod, &container.name) {
                    self.agent
                        .say_of(pod, &member, true, "RuntimeLimited", notice);
                }
            }
        }
    }

    /// Keeps a container from being probed or reported as running until its postStart hook has
    /// succeeded.
    fn hide_until_post_start(&mut self) {
        let pending = &lock(&self.known).post_start_pending;
        for container in &mut self.view.containers {
            if container.state.is_running()
                && pending.get(&container.name) == Some(&container.attempt)
            {
                container.state = State::Created;
            }
        }
    }

    /// For a pod that the API does not have. True once nothing of it is left.
    pub(super) fn forget(&self) -> bool {
        let now = self.agent.env.now();
        let (pod, clean) = {
            let known = lock(&self.known);
            (known.pod.clone(), known.clean)
        };
        let there = !(self.view.sandboxes.is_empty() && self.view.containers.is_empty());
        if !there && clean {
            return true;
        }
        let time = match &pod {
            Some(pod) if pod.metadata.deletion_timestamp.is_some() => grace(pod),
            _ => Duration::ZERO,
        };
        if !there || self.wind_down(pod.as_deref(), time, now) {
            let (agent, known) = (self.agent.clone(), self.known.clone());
            let (view, pod) = (self.view.clone(), pod);
            self.cx.child("remove", async move {
                work::remove(&agent, &known, pod.as_deref(), &view).await;
            });
        }
        false
    }

    /// Ends all that runs, in its order, and then the sandbox. True once nothing is left.
    fn wind_down(&self, pod: Option<&Pod>, grace: Duration, now: Mono) -> bool {
        for child in ["work", "refresh", "resize", "storage"] {
            self.cx.stop_child(child);
        }
        let begins = lock(&self.known).deadline.is_none();
        if begins && self.agent.root.is_some() {
            let (agent, uid) = (self.agent.clone(), self.view.pod_uid.clone());
            self.cx.child("checkpoint", async move {
                checkpoint::remove_pod(&agent, &uid).await;
            });
        }
        let deadline = {
            let mut known = lock(&self.known);
            let until = known.deadline.map_or(now + grace, |d| d.min(now + grace));
            known.deadline = Some(until);
            known.withdraw_failures();
            until
        };
        for container in next_to_end(pod, &self.view) {
            let note = format!("Stopping container {}", container.name);
            self.end(pod, container, deadline, &note);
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
        let known = self.known.clone();
        self.cx.child("sandbox", async move {
            work::stop_sandbox(&agent, &known, pod.as_ref(), &uid, &live).await;
        });
        false
    }

    /// Ends a container while its pod goes on.
    fn replace(&self, pod: &Pod, stop: &Stop, now: Mono) {
        let Some(container) = self.view.by_id(&stop.id) else {
            return;
        };
        let member = member(pod, &stop.name);
        let probe = match stop.why {
            Why::Liveness => Some(Question::Liveness),
            Why::Startup => Some(Question::Startup),
            Why::Changed => None,
        };
        let own = probe.and_then(|q| {
            let probe = q.of(&member.as_ref()?.container)?;
            probe.termination_grace_period_seconds
        });
        let time = own.map_or_else(|| grace(pod), grace_period);
        let why = match stop.why {
            Why::Changed => "definition changed",
            Why::Liveness => "failed liveness probe",
            Why::Startup => "failed startup probe",
        };
        let then = if stop.replace {
            ", will be restarted"
        } else {
            ""
        };
        if stop.replace {
            lock(&self.known).memory.replaced.insert(stop.id.clone());
        }
        let note = format!("Container {} {why}{then}", stop.name);
        // The deadline is the first one: later looks at the same container do not move it.
        let until = lock(&self.known).stopping.get(&stop.id).copied();
        self.end(Some(pod), container, until.unwrap_or(now + time), &note);
    }

    /// Tells a container to end by `deadline`, once; a nearer deadline counts at once, without the hook.
    fn end(&self, pod: Option<&Pod>, container: &ContainerView, deadline: Mono, note: &str) {
        let id = container.id.clone();
        let before = {
            let mut known = lock(&self.known);
            match known.stopping.get(&id) {
                Some(until) if *until <= deadline => return,
                _ => known.stopping.insert(id.clone(), deadline),
            }
        };
        let child = format!("stop {id}");
        self.cx.stop_child(&child);
        if before.is_none()
            && let Some(pod) = pod
            && let Some(member) = member(pod, &container.name)
        {
            self.agent.say_of(pod, &member, false, "Killing", note);
        }
        let (agent, pod, container) = (self.agent.clone(), pod.cloned(), container.clone());
        let known = self.known.clone();
        self.cx.child(child, async move {
            let hook = before.is_none();
            if !end_container(&agent, pod.as_ref(), &container, hook, deadline).await {
                lock(&known).stopping.remove(&id); // the next look tries again
            }
        });
    }

    /// Leaves a pod Pending, with the reason in its status, if it needs a new sandbox and would no
    /// longer be admitted. It starts again once the node's settings allow it.
    fn refuse_if_unsupported(&self, pod: &Pod, actions: &mut Actions) {
        let admitted = lock(&self.known).admitted_generation;
        if actions.sandbox.is_none() || (admitted.is_some() && admitted == pod.metadata.generation)
        {
            return;
        }
        let Err(admission::Rejection { message: why, .. }) = admission::check_spec(self.agent, pod)
        else {
            return;
        };
        actions.sandbox = None;
        let waiting = Waiting::new("CreateContainerConfigError", &why);
        for member in members(pod) {
            actions
                .waiting
                .insert(member.name().to_owned(), waiting.clone());
        }
        if !std::mem::replace(&mut lock(&self.known).refused, true) {
            self.agent.say(pod, true, "FailedCreatePodSandBox", why);
        }
    }

    fn follow_files(&self, pod: &Arc<Pod>) {
        let started = !self.view.containers.is_empty() || lock(&self.known).refreshed.is_some();
        let has_files = self.agent.root.is_some() && volumes(pod).any(is_projected);
        if started && has_files && !self.cx.running("refresh") {
            let (agent, known, pod) = (self.agent.clone(), self.known.clone(), pod.clone());
            self.cx.child("refresh", async move {
                files::follow(&agent, &known, &pod).await;
            });
        }
    }

    fn start_work(&self, pod: &Arc<Pod>, actions: &Actions, now: Mono) {
        let ready = self.view.sandbox().filter(|s| s.ready);
        let nothing = actions.sandbox.is_none()
            && actions.start.is_empty()
            && actions.remove.is_empty()
            && ready.is_none_or(|s| network::addresses(self.agent, s).is_some());
        let trouble = lock(&self.known).trouble;
        let waits = nothing || trouble.is_some_and(|(until, _)| until > now);
        if waits {
            return;
        }
        let (agent, known, pod) = (self.agent.clone(), self.known.clone(), pod.clone());
        let (view, actions) = (self.view.clone(), actions.clone());
        self.cx.child("work", async move {
            work::work(&agent, &known, &pod, &view, &actions).await;
        });
    }

    fn tell_back_off(&self, pod: &Pod, actions: &Actions) {
        for (name, waits) in &actions.waiting {
            if waits.reason != "CrashLoopBackOff" {
                continue;
            }
            let Some(last) = self.view.container(name) else {
                continue;
            };
            if lock(&self.known).told.insert(last.id.clone())
                && let Some(member) = member(pod, name)
            {
                let of = described(pod);
                let note = format!("Back-off restarting failed container {name} in pod {of}");
                self.agent.say_of(pod, &member, true, "BackOff", note);
            }
        }
    }

    /// Drops what concerns containers that are gone, and finds out what needs no work.
    fn keep_memory(&self, known: &mut Known) {
        let there = |id: &ContainerId| self.view.by_id(id).is_some();
        known.memory.probes.retain(|id, _| there(id));
        known.memory.replaced.retain(|id| there(id));
        known.stopping.retain(|id, _| there(id));
        known.told.retain(|id| there(id));
        known.notices.retain(|id, _| there(id));
        let ready = self.view.sandbox().filter(|s| s.ready);
        if let Some(addresses) = ready.and_then(|s| network::addresses(self.agent, s)) {
            known.addresses = Some(addresses);
        }
    }

    /// The pod's addresses; while it has none, those that the API remembers.
    fn addresses(&self, pod: &Pod) -> Vec<IpAddr> {
        let now = lock(&self.known).addresses.clone();
        now.unwrap_or_else(|| {
            if sandbox::uses_host_network(pod) {
                return self.agent.addresses.clone();
            }
            let old = pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten());
            old.filter_map(|ip| ip.ip.parse().ok()).collect()
        })
    }

    /// When to look again if nothing happens.
    fn next(&self, mut after: Option<Duration>, ends: bool, now: Mono) -> Next {
        let mut sooner = |d: Duration| after = Some(after.map_or(d, |a| a.min(d)));
        if ends {
            return after.map_or(Next::Done, Next::After);
        }
        let known = lock(&self.known);
        if let Some((until, _)) = known.trouble.filter(|(until, _)| *until > now) {
            sooner(until - now);
        }
        after.map_or(Next::Done, Next::After)
    }
}

/// Whether the pod has been active for longer than its spec allows, and how long it still may be.
pub(crate) fn deadline(pod: &Pod, now: Wall) -> (Option<Waiting>, Option<Duration>) {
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
            (Some(Waiting::new("DeadlineExceeded", why)), None)
        }
    }
}
