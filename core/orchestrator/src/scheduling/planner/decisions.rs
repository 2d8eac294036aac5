//! Turns the scheduler's decision about one workload into reserved room and writes.

use super::{
    Known, Plan, Planner, Write, claims::Claim, gangs::INCOMPLETE, restraints::closed, with_host,
};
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

/// A valid decision of the scheduler.
pub(super) enum Choice {
    Bind(String),
    Preempt(String, Vec<PodUid>, Rejection),
    /// It goes on waiting for the runs that are stopping on the host of its claim.
    KeepClaim(Claim, Rejection),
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

        let is_moving = known.record.host().is_some();
        let choice = self.choose_beside_claims(pod, claim.as_ref())?;
        if let (Choice::Bind(host), Some(claim)) = (&choice, &claim)
            && *host == claim.host
            && self.trade_with_elder(pod, claim)?
        {
            self.backlog.defer(&pod.uid);
            return Ok(());
        }
        if matches!(choice, Choice::Bind(_) | Choice::Preempt(..)) {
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
                // Work that fits in place of one run needs no reservation, and must not get that
                // room out of its queue's turn.
                let has_collected_room = self.has_reserved(&pod.uid, &host)
                    && !victims.iter().any(|it| self.rooms.is_as_large(it, pod));
                self.park_preemptor(now, &pod.uid, &why, plan);
                plan.writes
                    .extend(self.claim(pod, host, &victims, has_collected_room)?);
            }
            Choice::KeepClaim(claim, why) => {
                self.park_preemptor(now, &pod.uid, &why, plan);
                plan.writes.extend(self.keep_claim(pod, claim, why)?);
                self.backlog.wake_next_fitting(&pod.uid, &self.rooms);
            }
            Choice::Wait(why) => self.refuse(now, pod, why, claim.is_some(), plan),
        }
        Ok(())
    }

    /// Parks a workload that has found room which other runs still take.
    fn park_preemptor(
        &mut self,
        now: MonotonicTime,
        uid: &PodUid,
        why: &Rejection,
        plan: &mut Plan<W>,
    ) {
        self.placed(uid);
        let cluster = &self.rooms.cluster;
        self.backlog.refused(now, uid, why, true, cluster);
        plan.refused.push(uid.0.to_string());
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

    /// Asks the scheduler as if `pod` had no room, and all hosts but `host` were closed.
    pub(super) fn choose_only(&mut self, pod: &Arc<PodInfo>, host: &str) -> Result<Choice, Fault> {
        let cluster = &self.rooms.cluster;
        let mut variant = cluster.fork();
        for node in cluster.nodes().iter() {
            match cluster.info(node) {
                Some(info) if *info.name != *host => _ = variant.set_node(closed(info)),
                _ => drop(variant.remove_pod(&pod.uid, node)),
            }
        }
        self.choose(pod, Some(&variant))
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

pub(super) fn with_reason<W: Workload>(
    record: &Arc<Record<W>>,
    reason: &str,
) -> (Arc<Record<W>>, W) {
    let mut value = record.value().clone();
    value.set_unschedulable(reason);
    (record.clone(), value)
}
