//! Scheduling decisions that involve an extender, as in kube-scheduler.
//!
//! Source: `pkg/scheduler/schedule_one.go`.

use super::{Framework, selection};
use crate::{Decision, ExtenderResponse, NodeId, NodeSet, PodInfo, Rejection, Snapshot, Ticket};
use std::{collections::BTreeMap, fmt, sync::Arc};

/// The predicate that selects pods for the extender, and the calls that await a response.
#[derive(Default)]
pub(super) struct ExtenderState {
    interested_in: Option<Box<dyn Fn(&PodInfo) -> bool + Send>>,
    pending: BTreeMap<Ticket, PendingCall>,
    last_ticket: u64,
}

#[derive(Debug)]
struct PendingCall {
    pod: Arc<PodInfo>,
    /// The rejections so far.
    why: Rejection,
    /// Feasible nodes that have not been offered to the extender.
    remaining: NodeSet,
}

impl fmt::Debug for ExtenderState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pending.fmt(f)
    }
}

impl ExtenderState {
    pub(super) fn is_interested(&self, pod: &PodInfo) -> bool {
        self.interested_in
            .as_ref()
            .is_some_and(|interested_in| interested_in(pod))
    }

    fn issue_ticket(&mut self, call: PendingCall) -> Ticket {
        self.last_ticket += 1;
        self.pending.insert(Ticket(self.last_ticket), call);
        Ticket(self.last_ticket)
    }
}

impl Framework {
    /// The plugin name under which an extender's rejections are recorded.
    pub const EXTENDER: &'static str = "Extender";

    /// Lets an extender filter and score nodes for the pods that `interested_in` selects, through
    /// [`Decision::Ask`] and [`Decision::AskToPreempt`].
    ///
    /// Such pods must be scheduled individually: a group that contains one gets [`Decision::Wait`].
    ///
    /// ```
    /// use luthier_sched::*;
    ///
    /// let mut cluster = Snapshot::default();
    /// let node = cluster.set_node(NodeInfo::new("a"));
    /// let mut scheduler = Framework::default().with_extender(|_| true);
    /// let decision = scheduler.schedule(&[PodInfo::new("web").into()], &cluster);
    /// let Decision::Ask { ticket, candidates } = decision else { panic!("{decision:?}") };
    /// let response = ExtenderResponse::Nodes(vec![(candidates[0], 0)]);
    /// assert_eq!(scheduler.resume(ticket, response, &cluster), Decision::Bind(node));
    /// ```
    pub fn with_extender(
        mut self,
        interested_in: impl Fn(&PodInfo) -> bool + Send + 'static,
    ) -> Self {
        self.extender.interested_in = Some(Box::new(interested_in));
        self
    }

    pub(super) fn call_extender(&mut self, pod: Arc<PodInfo>, cluster: &Snapshot) -> Decision {
        let mut why = Rejection::of(cluster.nodes().len());
        let mut remaining = self.filter_nodes(&pod, cluster, cluster.nodes(), &mut why);
        let nominated = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let mut candidates = Vec::from_iter(nominated.filter(|node| remaining.contains(*node)));
        if candidates.is_empty() {
            let count = self.num_nodes_to_score(cluster.nodes().len());
            selection::sample(&pod, &remaining, count, &mut candidates);
        }
        candidates.iter().for_each(|node| remaining.remove(*node));
        self.offer_candidates(
            candidates,
            PendingCall {
                pod,
                why,
                remaining,
            },
            cluster,
        )
    }

    fn offer_candidates(
        &mut self,
        candidates: Vec<NodeId>,
        pending: PendingCall,
        cluster: &Snapshot,
    ) -> Decision {
        if !candidates.is_empty() {
            let ticket = self.extender.issue_ticket(pending);
            return Decision::Ask { ticket, candidates };
        }
        let mut preemption_candidates =
            self.preemption_candidates(&pending.pod, cluster, &pending.why);
        preemption_candidates.retain(|candidate| cluster.nodes().contains(candidate.node));
        if preemption_candidates.is_empty() {
            return Decision::Wait(pending.why);
        }
        let ticket = self.extender.issue_ticket(pending);
        Decision::AskToPreempt {
            ticket,
            rooms: preemption_candidates,
        }
    }

    pub(super) fn resume_with_response(
        &mut self,
        ticket: Ticket,
        response: ExtenderResponse,
        cluster: &Snapshot,
    ) -> Decision {
        let Some(mut pending) = self.extender.pending.remove(&ticket) else {
            return Decision::Wait(Rejection::default());
        };
        match response {
            ExtenderResponse::Nodes(nodes) => {
                if let Some(node) =
                    self.best_accepted_node(nodes.into_iter().collect(), &mut pending, cluster)
                {
                    return Decision::Bind(node);
                }
            }
            ExtenderResponse::Rejected(why) => pending.why.extend(&why),
            ExtenderResponse::Refused(text) => {
                pending.why.refuse_pod(Self::EXTENDER, text);
                return Decision::Wait(pending.why);
            }
            ExtenderResponse::Rooms(mut preemption_candidates) => {
                preemption_candidates.retain(|candidate| {
                    !candidate.victims.is_empty() && cluster.nodes().contains(candidate.node)
                });
                return Decision::preempt_or_wait(
                    Self::best_candidates(&preemption_candidates).next(),
                    pending.why,
                );
            }
        }
        // A pod's sample is the same on every attempt, so offer the remaining nodes now.
        let mut others = std::mem::take(&mut pending.remaining);
        others.intersect(cluster.nodes());
        self.offer_candidates(others.iter().collect(), pending, cluster)
    }

    /// Returns the best node that the extender accepted and that still fits, counting the
    /// extender's scores.
    fn best_accepted_node(
        &mut self,
        node_scores: BTreeMap<NodeId, i64>,
        pending: &mut PendingCall,
        cluster: &Snapshot,
    ) -> Option<NodeId> {
        let accepted = node_scores.keys().copied().collect();
        let nodes = self.filter_nodes(&pending.pod, cluster, &accepted, &mut pending.why);
        if nodes.is_empty() {
            return None;
        }
        self.ids.clear();
        self.ids.extend(nodes.iter());
        self.score_nodes(&pending.pod, cluster, |_, _, _| {});
        for (total, node) in self.totals.iter_mut().zip(&self.ids) {
            *total = total.saturating_add(node_scores[node]);
        }
        selection::best(&pending.pod, cluster, &self.ids, &self.totals, self.ties)
    }
}

#[cfg(test)]
mod tests {
    use crate::*;
    use std::sync::Arc;

    fn cluster(nodes: usize) -> Snapshot {
        let mut cluster = Snapshot::default();
        for n in 0..nodes {
            let node = NodeInfo::new(format!("n{n}"));
            cluster.set_node(node.with_allocatable(Resources::new(1_000, 1 << 30)));
        }
        cluster
    }

    fn pod(name: &str) -> Arc<PodInfo> {
        Arc::new(PodInfo::new(name).with_requests(Resources::new(600, 0)))
    }

    fn expect_ask(decision: Decision) -> (Ticket, Vec<NodeId>) {
        match decision {
            Decision::Ask { ticket, candidates } => (ticket, candidates),
            other => panic!("expected Decision::Ask, got {other:?}"),
        }
    }

    #[test]
    fn node_that_fills_up_during_extender_call_is_not_chosen() {
        let (mut cluster, mut scheduler) =
            (cluster(3), plugins::kubernetes().with_extender(|_| true));
        let (ticket, nodes) = expect_ask(scheduler.schedule(&[pod("p")], &cluster));
        cluster.place(&pod("faster"), nodes[0]);
        let response =
            ExtenderResponse::Nodes(vec![(nodes[0], 900), (nodes[1], 0), (nodes[2], 10)]);
        assert_eq!(
            scheduler.resume(ticket, response, &cluster),
            Decision::Bind(nodes[2])
        );
    }

    #[test]
    fn remaining_nodes_are_offered_when_extender_rejects_the_sample() {
        let cluster = cluster(400);
        let mut scheduler = plugins::kubernetes()
            .with_percentage_of_nodes_to_score(25)
            .with_extender(|_| true);
        let (ticket, sample) = expect_ask(scheduler.schedule(&[pod("p")], &cluster));
        let (_, others) =
            expect_ask(scheduler.resume(ticket, ExtenderResponse::Nodes(vec![]), &cluster));
        assert_eq!(sample.len() + others.len(), 400);
        assert!(sample.iter().all(|node| !others.contains(node)));
    }
}
