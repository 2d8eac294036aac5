//! What follows from the verdicts of a round: bindings, preemptions, or a wait.

use super::{
    Ledger, Placed, node_gone,
    round::{Round, Verdict},
};
use crate::{
    metrics::Ended,
    order::{Assignment, Notice, Order, Preemption},
};
use luthier_env::{Cancel, Mono};
use luthier_sched::{Attempt, PodInfo, Rejection, Scheduler, Snapshot};
use std::sync::Arc;

impl Ledger {
    pub(super) fn conclude(&mut self, now: Mono, mut round: Round) {
        self.profiles.metrics().decided(now - round.begun);
        self.void_what_has_gone(&mut round);
        let preempting = |v: &Verdict| matches!(v, Verdict::Preempts { .. });
        let unaided = round.verdicts.iter().take_while(|v| !preempting(v));
        let fitting = unaided.filter(|v| matches!(v, Verdict::Fits(_))).count();
        let binds = fitting >= round.needed && !round.evicted;
        let preempts = round.verdicts.iter().any(preempting)
            && round.placed() + round.awaiting >= round.needed;
        // While victims end for one of a gang, room is kept for all of it
        let keeps_room = round.awaiting > 0;
        // Who fits and is held up by another waits for what that one waits for
        let obstacle = round.verdicts.iter().find_map(|verdict| match verdict {
            Verdict::Refused(why, _) | Verdict::Preempts { why, .. } => Some(why.clone()),
            _ => None,
        });
        let obstacle = obstacle.unwrap_or_default();
        let mut held_up = String::new();
        if let Some(group) = round.gang {
            let (name, needed) = (&group.name, round.needed);
            held_up = format!(
                "PodGroup \"{name}\" needs room for {needed} pods, and there is room for {fitting}"
            );
            let (ended, result) = match binds {
                true => (Ended::Scheduled, Ok(())),
                false => (Ended::Unschedulable, Err(held_up.clone())),
            };
            let profile = self.scheduler.profile_name(&round.pods[0].pod.uid);
            self.profiles.metrics().gang_attempted(profile, ended);
            self.orders.push_back(Order::TellGang(group, result));
        }
        let mut preemptions = vec![];
        for (attempt, verdict) in round.pods.into_iter().zip(round.verdicts) {
            let pod = attempt.pod.clone();
            let mut ended = Ended::Unschedulable;
            match verdict {
                Verdict::Fits(node) if binds => {
                    self.assume(now, attempt, &node, round.begun);
                    continue;
                }
                Verdict::Fits(node) if preempts => {
                    preemptions.push(Preemption {
                        pod,
                        node,
                        victims: vec![],
                        why: obstacle.clone(),
                    });
                }
                Verdict::Preempts { node, victims, why } if preempts => {
                    self.profiles.metrics().preempted(victims.len());
                    preemptions.push(Preemption {
                        pod,
                        node,
                        victims,
                        why,
                    });
                }
                Verdict::Fits(_) => {
                    self.refuse(now, pod, obstacle.clone(), held_up.clone(), keeps_room);
                }
                Verdict::Preempts { why, .. } => {
                    let text = why.to_string();
                    self.refuse(now, pod, why, text, keeps_room);
                }
                Verdict::Refused(why, text) => {
                    self.unblock(&pod, &why);
                    self.refuse(now, pod, why, text, keeps_room);
                }
                Verdict::Failed(why) => {
                    ended = Ended::Error;
                    self.fail(now, pod, why);
                }
            }
            let profile = self.scheduler.profile_name(&attempt.pod.uid);
            self.profiles
                .metrics()
                .attempted(profile, ended, now - round.begun);
        }
        for Preemption { pod, node, .. } in &preemptions {
            let node = self.cluster.slot(node);
            self.arrive(now, pod, node);
            self.cluster.nominate(pod, Some(node));
        }
        if !preemptions.is_empty() {
            self.orders.push_back(Order::Preempt(preemptions));
        }
    }

    /// Pods and nodes may have gone or changed while extenders were asked.
    fn void_what_has_gone(&self, round: &mut Round) {
        for (attempt, verdict) in round.pods.iter().zip(&mut round.verdicts) {
            if self.queue.state(&attempt.pod.uid).is_none() {
                *verdict = Verdict::Failed("the pod is no longer pending".into());
            } else if let Verdict::Fits(node) | Verdict::Preempts { node, .. } = verdict
                && let Some(why) = self.spoilt(node, round.base.as_ref())
            {
                *verdict = Verdict::Failed(why);
            }
        }
    }

    /// Why what was decided for a node no longer holds; `base` is the cluster that it was decided in, if that is not this one.
    fn spoilt(&self, name: &str, base: Option<&Snapshot>) -> Option<String> {
        let Some(node) = self.cluster.node(name) else {
            return Some(node_gone(name));
        };
        let base = base?;
        let counted = |pod: &Arc<PodInfo>| {
            base.pods(node)
                .iter()
                .any(|p| p.uid == pod.uid && p.requests == pod.requests)
        };
        let same = base.info(node) == self.cluster.info(node)
            && self.cluster.pods(node).iter().all(counted);
        (!same).then(|| format!("node \"{name}\" changed while extenders were asked"))
    }

    /// Counts a pod on its node, and has it bound there.
    fn assume(&mut self, now: Mono, attempt: Attempt, name: &str, begun: Mono) {
        let (pod, node) = (&attempt.pod, self.cluster.slot(name));
        let withdrawn = Cancel::new();
        self.arrive(now, pod, node);
        self.scheduler.reserve(pod, node, &mut self.cluster);
        let placed = Placed {
            pod: pod.clone(),
            node,
            assumed: Some(withdrawn.clone()),
        };
        self.placed.insert(pod.uid.clone(), placed);
        if let Some(fault) = self.scheduler.take_fault() {
            return self.unbound(now, pod, fault);
        }
        let reservations = self.reservations(pod);
        self.orders.push_back(Order::Bind(Assignment {
            reservations,
            provisions: self
                .cluster
                .storage()
                .provisions(&pod.uid)
                .cloned()
                .collect(),
            node: name.to_owned(),
            attempt,
            begun,
            withdrawn,
        }));
    }

    fn refuse(
        &mut self,
        now: Mono,
        pod: Arc<PodInfo>,
        why: Rejection,
        text: String,
        keeps_room: bool,
    ) {
        self.queue.refused(now, &pod.uid, why, &self.scheduler);
        let notice = Notice::unschedulable(pod, text);
        match keeps_room {
            true => self.orders.push_back(Order::Tell(notice)),
            false => self.tell_without_room(now, notice),
        }
    }

    /// Tells a pod why it waits, and gives the room that was kept for it to others.
    pub(super) fn tell_without_room(&mut self, now: Mono, mut notice: Notice) {
        self.denominate(now, &notice.pod);
        notice.nominated = None;
        self.orders.push_back(Order::Tell(notice));
    }

    fn fail(&mut self, now: Mono, pod: Arc<PodInfo>, why: String) {
        self.queue.failed(now, &pod.uid);
        self.orders.push_back(Order::Tell(Notice::error(pod, why)));
    }

    /// A binding failed: the pod's room is free again, it is told why, and it is tried again.
    pub(crate) fn unbound(&mut self, now: Mono, pod: &Arc<PodInfo>, why: String) {
        if self
            .placed
            .get(&pod.uid)
            .is_some_and(|p| p.assumed.is_some())
        {
            self.leave(now, &pod.uid);
            self.fail(now, pod.clone(), why);
        }
    }

    /// The victims have been asked to end, or not all could be. Only now may the pods be tried again: before, they would look for further victims.
    pub(crate) fn preempted(
        &mut self,
        now: Mono,
        all: Vec<Preemption>,
        result: Result<(), String>,
    ) {
        for Preemption {
            pod, why, victims, ..
        } in all
        {
            match &result {
                Ok(()) => {
                    self.queue.refused(now, &pod.uid, why, &self.scheduler);
                    let ended = !victims.is_empty()
                        && victims.iter().all(|v| !self.placed.contains_key(&v.uid));
                    if let Some(node) = self.cluster.nomination(&pod.uid).filter(|_| ended) {
                        self.hand_over(node);
                    }
                }
                Err(why) => self.fail(now, pod, why.clone()),
            }
        }
    }
}
