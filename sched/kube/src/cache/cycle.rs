//! One scheduling cycle for a pod or a gang, from the queue through decisions and extender calls to
//! a result for each pod.
//!
//! Source: `pkg/scheduler/schedule_one.go`.

use super::SchedulerCache;
use crate::action::{Action, Candidates, ExtenderRequest, SchedulingFailure, pod_span};
use luthier_env::MonotonicTime;
use luthier_kube::ObjectKey;
use luthier_sched::{
    Attempt, Decision, ExtenderResponse, NodeId, PodInfo, PodSelector, PodUid, QueueState,
    Rejection, Scheduler, Snapshot, Ticket,
};
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

#[derive(Debug)]
pub(super) struct Cycle {
    pub(super) started: MonotonicTime,
    pub(super) pods: Vec<Attempt>,
    /// The results so far, in the order of `pods`.
    pub(super) results: Vec<PodResult>,
    /// The number of pods that must fit for any of them to be bound.
    pub(super) needed: usize,
    pub(super) gang: Option<ObjectKey>,
    /// The fork of the snapshot on which a gang is tried, so that nothing has to be rolled back.
    trial: Option<Snapshot>,
    /// Whether victims were removed from `trial`, so that what fits there does not fit the cluster
    /// yet.
    pub(super) evicted: bool,
    /// The snapshot that `trial` was forked from. Saved before an extender call, during which the
    /// live snapshot may change.
    pub(super) base: Option<Snapshot>,
    /// Pods that would preempt, moved to the end because the other members may be enough.
    postponed: BTreeSet<PodUid>,
    /// The number of rejected pods that are waiting for their victims to terminate.
    pub(super) awaiting: usize,
    extender_call: Option<PendingExtenderCall>,
}

#[derive(Debug)]
struct PendingExtenderCall {
    ticket: Ticket,
    /// The candidates with their names, because a node id may be reused during the call.
    nodes: Vec<(NodeId, String)>,
}

#[derive(Debug)]
pub(super) enum PodResult {
    Fits(Arc<str>),
    Preempts {
        node: Arc<str>,
        victims: Vec<Arc<PodInfo>>,
        why: Rejection,
    },
    Rejected(Rejection, String),
    Failed(String),
}

impl Cycle {
    pub(super) fn awaits_extenders(&self) -> bool {
        self.extender_call.is_some()
    }

    /// Returns the number of pods that fit, or would fit after preemption.
    pub(super) fn placed(&self) -> usize {
        let placed = |v: &&PodResult| matches!(v, PodResult::Fits(_) | PodResult::Preempts { .. });
        self.results.iter().filter(placed).count()
    }
}

impl SchedulerCache {
    /// Starts a cycle for `first` and the rest of its gang, unless the gang is incomplete.
    pub(super) fn begin(
        &mut self,
        now: MonotonicTime,
        first: Attempt,
        peers: impl Fn(&PodInfo) -> PodSelector,
    ) {
        let pod = first.pod.clone();
        let early = first.early;
        let mut cycle = Cycle {
            started: now,
            pods: vec![first],
            results: vec![],
            needed: 1,
            gang: None,
            trial: None,
            evicted: false,
            base: None,
            postponed: BTreeSet::new(),
            awaiting: 0,
            extender_call: None,
        };
        if let Some((group, gang)) = self.gangs.of(&pod.uid) {
            if let Some(why) = gang.incomplete(&group.name) {
                self.queue.remove(&pod.uid);
                self.gangs.parked.insert(pod.uid.clone(), pod.clone());
                return self
                    .report_and_clear_nomination(now, SchedulingFailure::unschedulable(pod, why));
            }
            let min_count = gang.min_count.unwrap_or(1);
            // A cycle costs one decision per member, which is too much to spend on every event.
            if early && min_count > 1 {
                return self.queue.put_back(now, &pod.uid);
            }
            let placed = gang
                .members
                .iter()
                .filter(|uid| self.placed.contains_key(uid));
            let needed = min_count - placed.take(min_count).count();
            if needed > 0 {
                let preempts = |uid: &PodUid| {
                    let leaving = matches!(self.queue.state(uid), Some((QueueState::Leaving, _)));
                    leaving && *uid != pod.uid && !self.placed.contains_key(uid)
                };
                if gang.members.iter().any(preempts) {
                    return self.queue.failed(now, &pod.uid);
                }
                cycle
                    .pods
                    .extend(gang.members.iter().filter_map(|uid| self.queue.take(uid)));
                cycle
                    .pods
                    .sort_by_key(|a| (Reverse(a.pod.priority), a.pod.name.clone()));
                cycle.needed = needed;
                cycle.gang = Some(group.clone());
                cycle.trial = Some(self.cluster.fork());
            }
        }
        if cycle
            .pods
            .iter()
            .any(|a| self.suspended.contains(&a.pod.uid))
        {
            return cycle
                .pods
                .iter()
                .for_each(|a| self.queue.failed(now, &a.pod.uid));
        }
        for Attempt { pod, .. } in cycle.pods.iter_mut().filter(|a| a.pod.spread.is_empty()) {
            let peers = peers(pod);
            if peers != pod.peers {
                Arc::make_mut(pod).peers = peers;
            }
        }
        self.decide_together(&mut cycle);
        self.cycle = Some(cycle);
    }

    /// Offers the whole gang to the scheduler at once. If it is not accepted, its pods are tried
    /// one by one, because fewer may be enough.
    fn decide_together(&mut self, cycle: &mut Cycle) {
        let profile = |a: &Attempt| self.scheduler.profile_name(&a.pod.uid);
        let [first, others @ ..] = &cycle.pods[..] else {
            return;
        };
        if others.is_empty() || others.iter().any(|a| profile(a) != profile(first)) {
            return;
        }
        let pods: Vec<_> = cycle.pods.iter().map(|a| a.pod.clone()).collect();
        if let Decision::Group(nodes) = self.scheduler.schedule(&pods, &self.cluster)
            && nodes.len() == pods.len()
        {
            for node in nodes {
                self.record_decision(cycle, Decision::Bind(node));
            }
        }
    }

    /// Schedules the next pod of a cycle, or concludes the cycle.
    pub(super) fn advance(&mut self, now: MonotonicTime, mut cycle: Cycle) {
        let Some(Attempt { pod, .. }) = cycle.pods.get(cycle.results.len()) else {
            self.end_trial(&mut cycle);
            return self.conclude(now, cycle);
        };
        let _span = pod_span(pod).entered();
        tracing::debug!("choosing a node");

        let cluster = cycle.trial.as_ref().unwrap_or(&self.cluster);
        let decision = self.scheduler.schedule(std::slice::from_ref(pod), cluster);
        self.record_decision(&mut cycle, decision);
        self.cycle = Some(cycle);
    }

    /// Resumes the cycle with the extenders' response or error.
    pub(crate) fn extenders_responded(&mut self, mut answer: Result<ExtenderResponse, String>) {
        let Some(mut cycle) = self.cycle.take() else {
            return;
        };
        if let Some(PendingExtenderCall { ticket, nodes }) = cycle.extender_call.take() {
            let cluster = cycle.trial.as_ref().unwrap_or(&self.cluster);
            if let Some((_, name)) = nodes.iter().find(|(id, name)| cluster.name(*id) != name) {
                answer = Err(super::node_deleted_message(name));
            }
            match answer {
                Ok(answer) => {
                    let decision = self.scheduler.resume(ticket, answer, cluster);
                    self.record_decision(&mut cycle, decision);
                }
                Err(why) => {
                    self.scheduler
                        .resume(ticket, ExtenderResponse::Refused(why.clone()), cluster);
                    cycle.results.push(PodResult::Failed(why));
                }
            }
        }
        self.cycle = Some(cycle);
    }

    /// Records the decision for the next pod as its result, or calls the extenders.
    fn record_decision(&mut self, cycle: &mut Cycle, decision: Decision) {
        if let Some(fault) = self.scheduler.take_fault() {
            return cycle.results.push(PodResult::Failed(fault));
        }
        let pod = cycle.pods[cycle.results.len()].pod.clone();
        let cluster = cycle.trial.as_ref().unwrap_or(&self.cluster);
        let pod_result = match decision {
            Decision::Bind(node) if cluster.nodes().contains(node) => {
                let name = cluster.name(node).into();
                self.reserve_in_trial(cycle, &pod, node, &[]);
                PodResult::Fits(name)
            }
            Decision::Preempt { .. }
                if cycle.pods.len() > cycle.needed && cycle.postponed.insert(pod.uid.clone()) =>
            {
                return cycle.pods[cycle.results.len()..].rotate_left(1);
            }
            // A member beyond `minCount` preempts only once the gang runs. Its rejection names no
            // plugin, so it is retried after its backoff.
            Decision::Preempt { why, .. } if cycle.placed() + cycle.awaiting >= cycle.needed => {
                PodResult::Rejected(Rejection::default(), why.to_string())
            }
            Decision::Preempt { node, victims, why } if cluster.nodes().contains(node) => {
                let find_pod = |uid| cluster.pods(node).iter().find(|p| p.uid == uid).cloned();
                let victims: Vec<_> = victims.into_iter().filter_map(find_pod).collect();
                let name = cluster.name(node).into();
                self.reserve_in_trial(cycle, &pod, node, &victims);
                PodResult::Preempts {
                    node: name,
                    victims,
                    why,
                }
            }
            Decision::Wait(why) => {
                cycle.awaiting += usize::from(why.awaits_victims(&pod, cluster));
                let text = self.scheduler.describe(&pod, &why, cluster);
                PodResult::Rejected(why, text)
            }
            Decision::Ask { ticket, candidates } => {
                return self.call_extenders(cycle, pod, ticket, Candidates::Nodes(candidates));
            }
            Decision::AskToPreempt { ticket, rooms } => {
                return self.call_extenders(cycle, pod, ticket, Candidates::Preemption(rooms));
            }
            other => PodResult::Failed(format!(
                "the scheduler returned an invalid decision: {other:?}"
            )),
        };
        cycle.results.push(
            self.scheduler
                .take_fault()
                .map_or(pod_result, PodResult::Failed),
        );
    }

    fn call_extenders(
        &mut self,
        cycle: &mut Cycle,
        pod: Arc<PodInfo>,
        ticket: Ticket,
        candidates: Candidates,
    ) {
        let cluster = cycle.trial.as_ref().unwrap_or(&self.cluster).fork();
        let named = |node: NodeId| (node, cluster.name(node).to_owned());
        let nodes = match &candidates {
            Candidates::Nodes(nodes) => nodes.iter().copied().map(named).collect(),
            Candidates::Preemption(rooms) => rooms.iter().map(|room| named(room.node)).collect(),
        };
        if cycle.trial.is_some() {
            cycle.base.get_or_insert_with(|| self.cluster.fork());
        }
        cycle.extender_call = Some(PendingExtenderCall { ticket, nodes });
        self.actions
            .push_back(Action::CallExtenders(Box::new(ExtenderRequest {
                pod,
                candidates,
                cluster,
            })));
    }

    /// Reserves a pod in the trial snapshot, so that the rest of its gang accounts for it.
    fn reserve_in_trial(
        &mut self,
        cycle: &mut Cycle,
        pod: &Arc<PodInfo>,
        node: NodeId,
        victims: &[Arc<PodInfo>],
    ) {
        if let Some(trial) = &mut cycle.trial {
            cycle.evicted |= !victims.is_empty();
            for victim in victims {
                trial.remove_pod(&victim.uid, node);
            }
            trial.nominate(pod, None);
            self.scheduler.reserve(pod, node, trial);
        }
    }

    /// Releases the trial's reservations. Plugins expect a release for every reserve, even on a
    /// fork.
    fn end_trial(&mut self, cycle: &mut Cycle) {
        let Some(mut trial) = cycle.trial.take() else {
            return;
        };
        for (attempt, pod_result) in cycle.pods.iter().zip(&cycle.results) {
            if let PodResult::Fits(node) | PodResult::Preempts { node, .. } = pod_result
                && let Some(node) = trial.node(node)
            {
                self.scheduler.release(&attempt.pod.uid, node, &mut trial);
            }
        }
    }
}
