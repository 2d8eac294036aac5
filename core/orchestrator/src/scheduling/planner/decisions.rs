//! Turns the scheduler's decision about one workload into reserved room and writes.

use super::{Known, Plan, Planner, Write, claims::Claim, gangs::INCOMPLETE, with_host};
use crate::{
    Record, Workload,
    scheduling::{
        Fault,
        affinity::{Hidden, PLUGIN},
        message::true_messages,
        queues::Obstacle,
        rooms::Use,
    },
};
use luthier_env::MonotonicTime;
use luthier_sched::{
    Decision, ExtenderResponse, PodInfo, PodUid, Rejection, Scheduler, Snapshot, Ticket,
    plugins::NodeUnschedulable,
};
use std::sync::Arc;

/// The victims of one write, which must fit a transaction of etcd: 128 operations and 1.5 MiB.
const MAX_VICTIMS: usize = 120;
const MAX_VICTIM_BYTES: usize = 1 << 20;

/// A valid decision of the scheduler.
pub(super) enum Choice {
    Bind(String),
    Preempt(String, Vec<PodUid>, Rejection),
    Wait(Rejection),
}

impl<W: Workload> Planner<W> {
    /// Schedules one pod, and adds the result to `plan`.
    pub(super) fn decide(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        plan: &mut Plan<W>,
    ) -> Result<(), Fault> {
        if !pod.gates.is_empty() {
            let reason = format!(
                "waiting for the removal of its gates: {}",
                pod.gates.join(", ")
            );
            match self.explain(&pod.uid, &[reason]) {
                Some(write) => plan.writes.push(write),
                None => self.backlog.remove(&pod.uid),
            }
            return Ok(());
        }

        let claim = self.claims.remove(&pod.uid);
        let had_claim = claim.is_some();
        let known = &self.known[&pod.uid];
        let members = self.backlog.gang(&pod.uid).to_vec();
        if known.gang.is_some() && members.is_empty() {
            self.backlog.shelve(now, &pod.uid);
            plan.writes
                .extend(self.explain(&pod.uid, &[INCOMPLETE.to_owned()]));
            return Ok(());
        }
        if known.fault.is_none()
            && let Some(obstacle) = known
                .obstacle
                .as_deref()
                .cloned()
                .or_else(|| self.backlog.admit(&pod.uid))
        {
            self.hold_back(now, pod, &obstacle, plan);
            return Ok(());
        }
        if known.is_resizing {
            return self.decide_resize(now, pod, plan);
        }
        if !members.is_empty() {
            return self.decide_gang(now, &members, plan);
        }

        // It gets no further victims while earlier ones are stopping.
        let claim = claim.filter(|claim| {
            let mut rooms = claim.awaited.iter().filter_map(|uid| self.rooms.get(uid));
            rooms.any(|room| room.pod.priority < pod.priority)
        });
        let is_moving = self.known[&pod.uid].record.host().is_some();
        let mut choice = match claim.as_ref().and_then(|it| self.repeat_wait(pod, it)) {
            Some(choice) => choice,
            None => self.choose_with_care(pod, None)?,
        };
        if claim.is_none() {
            choice = self.disregard_lower_claims(pod, choice)?;
        }
        let has_found_room = match choice {
            Choice::Bind(_) => true,
            Choice::Preempt(..) => claim.is_none(),
            Choice::Wait(_) => false,
        };
        if has_found_room {
            self.backlog.wake_next(&pod.uid);
        }
        match choice {
            Choice::Bind(host) => {
                let usage = if is_moving { Use::Claimed } else { Use::Bound };
                plan.writes.push(self.bind(pod, usage, host, &[])?);
            }
            Choice::Preempt(host, victims, _) if self.supervisor.is_none() => {
                plan.writes
                    .push(self.bind(pod, Use::Bound, host, &victims)?);
            }
            Choice::Preempt(host, victims, why) => {
                self.placed(&pod.uid);
                if claim.is_none() && self.has_run(&victims) {
                    self.backlog.preempted_for(&pod.uid);
                }
                let cluster = &self.rooms.cluster;
                self.backlog.refused(now, &pod.uid, &why, true, cluster);
                plan.refused.push(pod.uid.0.to_string());
                // A new claim may take the room of others.
                self.claims.last_wait = claim.is_some().then(|| (pod.clone(), why));
                plan.writes.extend(self.claim(pod, claim, host, &victims)?);
                if !has_found_room {
                    self.backlog.wake_next_fitting(&pod.uid, &self.rooms);
                }
            }
            Choice::Wait(why) => self.refuse(now, pod, why, had_claim, plan),
        }
        Ok(())
    }

    /// Lets `pod` keep its `claim` without asking the scheduler, if a like preemptor has just had to.
    /// Each victim that stops makes all preemptors of its host compete, and few of them can win. A
    /// claim that has become hopeless thus lasts until one of its victims has stopped.
    fn repeat_wait(&self, pod: &PodInfo, claim: &Claim) -> Option<Choice> {
        let (earlier, why) = self.claims.last_wait.as_ref()?;
        let is_hopeless = self.backlog.is_no_easier(&pod.uid, &earlier.uid);
        is_hopeless.then(|| Choice::Preempt(claim.host.clone(), vec![], why.clone()))
    }

    /// Asks again without the claims of lower priorities, if `choice` would stop a run. A scheduler
    /// weighs a claim like a run, although it costs nothing to take.
    fn disregard_lower_claims(
        &mut self,
        pod: &Arc<PodInfo>,
        choice: Choice,
    ) -> Result<Choice, Fault> {
        if !matches!(&choice, Choice::Preempt(_, victims, _) if self.has_run(victims)) {
            return Ok(choice);
        }
        let mut unclaimed = None;
        let lower = self.claims.below(pod.priority);
        for room in lower.filter_map(|uid| self.rooms.get(&Use::Claimed.uid(uid))) {
            let unclaimed = unclaimed.get_or_insert_with(|| self.rooms.cluster.fork());
            unclaimed.remove_pod(&room.pod.uid, room.node);
        }
        if unclaimed.is_none() {
            return Ok(choice);
        }

        let cheaper = self.choose_with_care(pod, unclaimed.as_ref())?;
        let (Choice::Bind(host) | Choice::Preempt(host, ..)) = &cheaper else {
            return Ok(choice);
        };
        self.claims.last_wait = None;
        self.reopen_claims(host);
        Ok(cheaper)
    }

    /// Returns whether any of `victims` is a run that is not stopping yet.
    fn has_run(&self, victims: &[PodUid]) -> bool {
        let mut rooms = victims.iter().filter_map(|uid| self.rooms.get(uid));
        rooms.any(|room| room.usage == Use::Bound)
    }

    /// Parks a workload or a gang that fits nowhere. Its message `is_stale` if it had a claim.
    pub(super) fn refuse(
        &mut self,
        now: MonotonicTime,
        pod: &Arc<PodInfo>,
        why: Rejection,
        is_stale: bool,
        plan: &mut Plan<W>,
    ) {
        let is_moving = self.known[&pod.uid].record.host().is_some();
        let reserved = if is_moving {
            None
        } else {
            self.try_to_reserve(now, pod, &why)
        };
        if reserved.is_some() {
            self.backlog.keep_quota(&pod.uid);
        }
        let cluster = &self.rooms.cluster;
        let is_new = self.backlog.refused(now, &pod.uid, &why, false, cluster);
        if is_new || is_stale || reserved.is_some() {
            plan.refused.push(pod.uid.0.to_string());
            let why = NodeUnschedulable::explain_closed_nodes(why, cluster);
            let mut messages = true_messages(&why);
            let is_gang = !self.backlog.gang(&pod.uid).is_empty();
            for text in &mut messages {
                if is_gang {
                    text.insert_str(0, "its gang does not fit as a whole: ");
                }
                if let Some(hosts) = &reserved {
                    text.push_str(&format!(" Room on {hosts} is reserved for it."));
                }
            }
            plan.writes.extend(self.explain_all(&pod.uid, &messages));
        }
        self.backlog.wake_next_fitting(&pod.uid, &self.rooms);
    }

    /// Parks a workload or a gang that its queue does not admit.
    fn hold_back(
        &mut self,
        now: MonotonicTime,
        pod: &PodInfo,
        obstacle: &Obstacle,
        plan: &mut Plan<W>,
    ) {
        let mut reason = obstacle.to_string();
        if let size @ 2.. = self.backlog.gang(&pod.uid).len() {
            reason.push_str(&format!(", counting all {size} members of its gang"));
        }
        self.end_reservation_of(&pod.uid);
        if let Obstacle::Full(..) = obstacle {
            let mut why = Rejection::default();
            why.refuse_pod(PLUGIN, reason.as_str());
            self.backlog
                .refused(now, &pod.uid, &why, false, &self.rooms.cluster);
        } else {
            self.backlog.shelve(now, &pod.uid);
        }
        // The room that has woken it may serve another queue.
        self.backlog.wake_other_lane(&pod.uid);
        plan.refused.push(pod.uid.0.to_string());
        plan.writes.extend(self.explain_all(&pod.uid, &[reason]));
    }

    /// Asks the scheduler about the cluster or a `variant` of it, and checks its decision.
    pub(super) fn choose(
        &mut self,
        pod: &Arc<PodInfo>,
        variant: Option<&Snapshot>,
    ) -> Result<Choice, Fault> {
        let known = &self.known[&pod.uid];
        if let Some(fault) = &known.fault {
            return Err(Fault::clone(fault));
        }
        // A scheduler may ignore constraints, but cannot choose a host that it does not see.
        let whole = variant.unwrap_or(&self.rooms.cluster);
        let hidden = match self.supervisor {
            Some(_) => Hidden::new(
                pod,
                &known.avoided,
                known.needs_current_host,
                whole,
                &self.labels.by_host,
            ),
            None => Hidden::default(),
        };
        let narrowed = hidden.narrow(whole);
        let cluster = narrowed.as_ref().unwrap_or(whole);

        let decision = self
            .rooms
            .scheduler
            .schedule(std::slice::from_ref(pod), cluster);
        let invalid = || Fault::InvalidDecision(Box::new(decision.clone()));
        let name = |node| {
            cluster
                .info(node)
                .map(|info| info.name.to_string())
                .ok_or_else(invalid)
        };
        match &decision {
            Decision::Bind(node) => name(*node).map(Choice::Bind),
            Decision::Group(nodes) if nodes.len() == 1 => name(nodes[0]).map(Choice::Bind),
            // A workload that has a host displaces nothing, whatever the scheduler proposes.
            Decision::Preempt { why, .. } if known.record.host().is_some() => {
                Ok(Choice::Wait(hidden.explain(why.clone())))
            }
            Decision::Preempt { node, victims, why } => {
                let may_yield = |victim| {
                    let room = self.rooms.get(victim);
                    room.is_some_and(|room| room.node == *node && room.pod.priority < pod.priority)
                };
                if victims.is_empty() || !victims.iter().all(may_yield) {
                    return Err(invalid());
                }
                let why = hidden.explain(why.clone());
                Ok(Choice::Preempt(name(*node)?, victims.clone(), why))
            }
            Decision::Wait(why) => Ok(Choice::Wait(hidden.explain(why.clone()))),
            Decision::Ask { ticket, .. } | Decision::AskToPreempt { ticket, .. } => Err(
                refuse_extender(&mut *self.rooms.scheduler, *ticket, cluster),
            ),
            _ => Err(invalid()),
        }
    }

    pub(super) fn bind(
        &mut self,
        pod: &Arc<PodInfo>,
        usage: Use,
        host: String,
        victims: &[PodUid],
    ) -> Result<Write<W>, Fault> {
        let mut updates = vec![with_host(&self.known[&pod.uid].record, Some(host.clone()))];
        updates.extend(
            victims
                .iter()
                .map(|uid| with_host(&self.known[uid].record, None)),
        );
        let created = self.hosts[&host];
        self.rooms.reserve(pod, usage.clone(), &host)?;
        self.spend_trial(&host);
        Ok(Write {
            updates,
            host: Some((host.clone(), created)),
            reserved: vec![(pod.clone(), usage, host)],
        })
    }

    /// Keeps room for `pod` while its victims stop, as a nomination does in kube-scheduler. Returns
    /// the write that unbinds them.
    fn claim(
        &mut self,
        pod: &Arc<PodInfo>,
        former: Option<Claim>,
        host: String,
        victims: &[PodUid],
    ) -> Result<Option<Write<W>>, Fault> {
        let (mut claim, victims) = match former {
            Some(claim) => (claim, &[][..]),
            None => (
                Claim {
                    host,
                    priority: pod.priority,
                    awaited: vec![],
                    yields_to: self.shown_reservation(),
                },
                victims,
            ),
        };

        let mut unbound = vec![];
        let mut may_fit_now = false;
        let mut bytes = 0;
        for victim in victims {
            // The rest follow once these have stopped.
            if unbound.len() >= MAX_VICTIMS || bytes >= MAX_VICTIM_BYTES {
                break;
            }
            let Some(room) = self.rooms.get(victim) else {
                continue;
            };
            let owner = room.owner.clone();
            claim
                .awaited
                .push(Use::Stopping(claim.host.clone()).uid(&owner));
            match room.usage {
                Use::Bound => {
                    let record = &self.known[&owner].record;
                    bytes += record.kv.value.len();
                    unbound.push(with_host(record, None));
                }
                Use::Stopping(_) | Use::Reserved => {}
                Use::Claimed => {
                    self.rooms.free(victim);
                    self.claims.remove(&owner);
                    self.backlog.wake(&owner);
                    may_fit_now = true;
                }
            }
        }

        let host = claim.host.clone();
        self.rooms.reserve(pod, Use::Claimed, &host)?;
        // An update may have changed it since the victims were chosen.
        claim.priority = pod.priority;
        self.claims.insert(pod.uid.clone(), claim);

        let reason = format!("waiting for other work to stop on {host}");
        if unbound.is_empty() && may_fit_now {
            self.backlog.wake(&pod.uid);
            return Ok(None);
        }
        if unbound.is_empty() {
            return Ok(self.explain(&pod.uid, &[reason]));
        }
        unbound.insert(0, with_reason(&self.known[&pod.uid].record, &reason));
        let created = self.hosts[&host];
        Ok(Some(Write {
            updates: unbound,
            host: Some((host, created)),
            reserved: vec![],
        }))
    }

    /// [Explains](Self::explain) the wait of a workload, or of each member of the gang that it leads.
    pub(super) fn explain_all(&self, uid: &PodUid, reasons: &[String]) -> Vec<Write<W>> {
        let others = self.backlog.gang(uid).iter().skip(1).map(|pod| &pod.uid);
        let all = [uid].into_iter().chain(others);
        all.filter_map(|uid| self.explain(uid, reasons)).collect()
    }

    /// Returns the write that gives a waiting workload the first of `reasons`, unless it has one.
    pub(super) fn explain(&self, uid: &PodUid, reasons: &[String]) -> Option<Write<W>> {
        let Known {
            record,
            is_resizing,
            ..
        } = &self.known[uid];
        let json = |value: &W| serde_json::to_vec(value).unwrap_or_default();
        let stored = json(record.value());
        let is_stored = |reason: &String| json(&with_reason(record, reason).1) == stored;
        if (record.host().is_some() && !is_resizing) || reasons.iter().any(is_stored) {
            return None;
        }
        Some(Write {
            updates: vec![with_reason(record, reasons.first()?)],
            host: None,
            reserved: vec![],
        })
    }
}

/// Ends a decision that waits for an extender.
pub(super) fn refuse_extender(
    scheduler: &mut dyn Scheduler,
    ticket: Ticket,
    cluster: &Snapshot,
) -> Fault {
    let refusal = ExtenderResponse::Refused(Fault::NeedsExtender.to_string());
    scheduler.resume(ticket, refusal, cluster);
    Fault::NeedsExtender
}

fn with_reason<W: Workload>(record: &Arc<Record<W>>, reason: &str) -> (Arc<Record<W>>, W) {
    let mut value = record.value().clone();
    value.set_unschedulable(reason);
    (record.clone(), value)
}
