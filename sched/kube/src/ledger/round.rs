//! One scheduling cycle, for a pod or for a gang: from the queue, through decisions and questions, to a verdict for each.

use super::Ledger;
use crate::order::{Choices, Notice, Order, Question};
use luthier_env::Mono;
use luthier_kube::ObjectKey;
use luthier_sched::{
    Attempt, Decision, ExtenderResponse, NodeId, PodInfo, PodSelector, PodUid, QueueState,
    Rejection, Scheduler, Snapshot, Ticket,
};
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

#[derive(Debug)]
pub(super) struct Round {
    pub(super) begun: Mono,
    pub(super) pods: Vec<Attempt>,
    /// For the first of `pods`, as far as they are decided.
    pub(super) verdicts: Vec<Verdict>,
    /// So many must find a place, or none gets one.
    pub(super) needed: usize,
    pub(super) gang: Option<ObjectKey>,
    /// A gang is tried on a fork, so that nothing need be taken back.
    trial: Option<Snapshot>,
    /// Victims have left `trial`: what fits there does not fit in the cluster yet.
    pub(super) evicted: bool,
    /// The cluster that `trial` is a fork of, once a question has let it change.
    pub(super) base: Option<Snapshot>,
    /// Pods that would preempt and were moved to the end, since the others may be enough.
    postponed: BTreeSet<PodUid>,
    /// How many of the refused pods wait for their victims to end.
    pub(super) awaiting: usize,
    asked: Option<Asked>,
}

#[derive(Debug)]
struct Asked {
    ticket: Ticket,
    /// An id may go to another node while the answer is awaited.
    nodes: Vec<(NodeId, String)>,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Fits(Arc<str>),
    Preempts {
        node: Arc<str>,
        victims: Vec<Arc<PodInfo>>,
        why: Rejection,
    },
    Refused(Rejection, String),
    Failed(String),
}

impl Round {
    pub(super) fn is_asking(&self) -> bool {
        self.asked.is_some()
    }

    /// How many pods have a place, or would have after preemption.
    pub(super) fn placed(&self) -> usize {
        let placed = |v: &&Verdict| matches!(v, Verdict::Fits(_) | Verdict::Preempts { .. });
        self.verdicts.iter().filter(placed).count()
    }
}

impl Ledger {
    /// Begins a round with `first`, and with the rest of its gang. None begins if that is incomplete.
    pub(super) fn begin(
        &mut self,
        now: Mono,
        first: Attempt,
        peers: impl Fn(&PodInfo) -> PodSelector,
    ) {
        let (pod, early) = (first.pod.clone(), first.early);
        let mut round = Round {
            begun: now,
            pods: vec![first],
            verdicts: vec![],
            needed: 1,
            gang: None,
            trial: None,
            evicted: false,
            base: None,
            postponed: BTreeSet::new(),
            awaiting: 0,
            asked: None,
        };
        if let Some((group, gang)) = self.gangs.of(&pod.uid) {
            if let Some(why) = gang.incomplete(&group.name) {
                self.queue.remove(&pod.uid);
                self.gangs.parked.insert(pod.uid.clone(), pod.clone());
                return self.tell_without_room(now, Notice::unschedulable(pod, why));
            }
            let least = gang.min_count.unwrap_or(1);
            // A round costs a decision for each member: too much to spend on every event
            if early && least > 1 {
                return self.queue.put_back(now, &pod.uid);
            }
            let placed = gang
                .members
                .iter()
                .filter(|uid| self.placed.contains_key(uid));
            let needed = least - placed.take(least).count();
            if needed > 0 {
                let preempts = |uid: &PodUid| {
                    let leaving = matches!(self.queue.state(uid), Some((QueueState::Leaving, _)));
                    leaving && *uid != pod.uid && !self.placed.contains_key(uid)
                };
                if gang.members.iter().any(preempts) {
                    return self.queue.failed(now, &pod.uid);
                }
                round
                    .pods
                    .extend(gang.members.iter().filter_map(|uid| self.queue.take(uid)));
                round
                    .pods
                    .sort_by_key(|a| (Reverse(a.pod.priority), a.pod.name.clone()));
                round.needed = needed;
                round.gang = Some(group.clone());
                round.trial = Some(self.cluster.fork());
            }
        }
        if round
            .pods
            .iter()
            .any(|a| self.suspended.contains(&a.pod.uid))
        {
            return round
                .pods
                .iter()
                .for_each(|a| self.queue.failed(now, &a.pod.uid));
        }
        for Attempt { pod, .. } in round.pods.iter_mut().filter(|a| a.pod.spread.is_empty()) {
            let peers = peers(pod);
            if peers != pod.peers {
                Arc::make_mut(pod).peers = peers;
            }
        }
        self.decide_together(&mut round);
        self.round = Some(round);
    }

    /// Offers the scheduler a whole gang at once. If that is not taken its pods are tried one by one, since fewer may be enough.
    fn decide_together(&mut self, round: &mut Round) {
        let profile = |a: &Attempt| self.scheduler.profile_name(&a.pod.uid);
        let [first, others @ ..] = &round.pods[..] else {
            return;
        };
        if others.is_empty() || others.iter().any(|a| profile(a) != profile(first)) {
            return;
        }
        let pods: Vec<_> = round.pods.iter().map(|a| a.pod.clone()).collect();
        if let Decision::Group(nodes) = self.scheduler.schedule(&pods, &self.cluster)
            && nodes.len() == pods.len()
        {
            for node in nodes {
                self.note(round, Decision::Bind(node));
            }
        }
    }

    /// Decides for the next pod of a round, or concludes it.
    pub(super) fn advance(&mut self, now: Mono, mut round: Round) {
        let Some(Attempt { pod, .. }) = round.pods.get(round.verdicts.len()) else {
            self.end_trial(&mut round);
            return self.conclude(now, round);
        };
        let cluster = round.trial.as_ref().unwrap_or(&self.cluster);
        let decision = self.scheduler.schedule(std::slice::from_ref(pod), cluster);
        self.note(&mut round, decision);
        self.round = Some(round);
    }

    /// The extenders have answered, or have failed.
    pub(crate) fn answered(&mut self, mut answer: Result<ExtenderResponse, String>) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        if let Some(Asked { ticket, nodes }) = round.asked.take() {
            let cluster = round.trial.as_ref().unwrap_or(&self.cluster);
            if let Some((_, name)) = nodes.iter().find(|(id, name)| cluster.name(*id) != name) {
                answer = Err(super::node_gone(name));
            }
            match answer {
                Ok(answer) => {
                    let decision = self.scheduler.resume(ticket, answer, cluster);
                    self.note(&mut round, decision);
                }
                Err(why) => {
                    self.scheduler
                        .resume(ticket, ExtenderResponse::Refused(why.clone()), cluster);
                    round.verdicts.push(Verdict::Failed(why));
                }
            }
        }
        self.round = Some(round);
    }

    /// Makes a verdict of the decision for the next pod, or passes its question on.
    fn note(&mut self, round: &mut Round, decision: Decision) {
        if let Some(fault) = self.scheduler.take_fault() {
            return round.verdicts.push(Verdict::Failed(fault));
        }
        let pod = round.pods[round.verdicts.len()].pod.clone();
        let cluster = round.trial.as_ref().unwrap_or(&self.cluster);
        let verdict = match decision {
            Decision::Bind(node) if cluster.nodes().contains(node) => {
                let name = cluster.name(node).into();
                self.try_out(round, &pod, node, &[]);
                Verdict::Fits(name)
            }
            Decision::Preempt { .. }
                if round.pods.len() > round.needed && round.postponed.insert(pod.uid.clone()) =>
            {
                return round.pods[round.verdicts.len()..].rotate_left(1);
            }
            // One that the gang can do without preempts only once that runs. With no plugin to blame it is retried after its backoff.
            Decision::Preempt { why, .. } if round.placed() + round.awaiting >= round.needed => {
                Verdict::Refused(Rejection::default(), why.to_string())
            }
            Decision::Preempt { node, victims, why } if cluster.nodes().contains(node) => {
                let there = |uid| cluster.pods(node).iter().find(|p| p.uid == uid).cloned();
                let victims: Vec<_> = victims.into_iter().filter_map(there).collect();
                let name = cluster.name(node).into();
                self.try_out(round, &pod, node, &victims);
                Verdict::Preempts {
                    node: name,
                    victims,
                    why,
                }
            }
            Decision::Wait(why) => {
                round.awaiting += usize::from(why.awaits_victims(&pod, cluster));
                let text = self.scheduler.describe(&pod, &why, cluster);
                Verdict::Refused(why, text)
            }
            Decision::Ask { ticket, candidates } => {
                return self.ask(round, pod, ticket, Choices::Nodes(candidates));
            }
            Decision::AskToPreempt { ticket, rooms } => {
                return self.ask(round, pod, ticket, Choices::Rooms(rooms));
            }
            other => Verdict::Failed(format!(
                "the scheduler's decision cannot be carried out: {other:?}"
            )),
        };
        round
            .verdicts
            .push(self.scheduler.take_fault().map_or(verdict, Verdict::Failed));
    }

    fn ask(&mut self, round: &mut Round, pod: Arc<PodInfo>, ticket: Ticket, choices: Choices) {
        let cluster = round.trial.as_ref().unwrap_or(&self.cluster).fork();
        let named = |node: NodeId| (node, cluster.name(node).to_owned());
        let nodes = match &choices {
            Choices::Nodes(nodes) => nodes.iter().copied().map(named).collect(),
            Choices::Rooms(rooms) => rooms.iter().map(|room| named(room.node)).collect(),
        };
        if round.trial.is_some() {
            round.base.get_or_insert_with(|| self.cluster.fork());
        }
        round.asked = Some(Asked { ticket, nodes });
        self.orders.push_back(Order::Ask(Box::new(Question {
            pod,
            choices,
            cluster,
        })));
    }

    /// Lets the rest of a gang see a pod in its place.
    fn try_out(
        &mut self,
        round: &mut Round,
        pod: &Arc<PodInfo>,
        node: NodeId,
        victims: &[Arc<PodInfo>],
    ) {
        if let Some(trial) = &mut round.trial {
            round.evicted |= !victims.is_empty();
            for victim in victims {
                trial.remove_pod(&victim.uid, node);
            }
            trial.nominate(pod, None);
            self.scheduler.reserve(pod, node, trial);
        }
    }

    /// Every reserve has its release, on a fork too.
    fn end_trial(&mut self, round: &mut Round) {
        let Some(mut trial) = round.trial.take() else {
            return;
        };
        for (attempt, verdict) in round.pods.iter().zip(&round.verdicts) {
            if let Verdict::Fits(node) | Verdict::Preempts { node, .. } = verdict
                && let Some(node) = trial.node(node)
            {
                self.scheduler.release(&attempt.pod.uid, node, &mut trial);
            }
        }
    }
}
