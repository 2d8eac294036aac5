//! Decisions in which something outside has a say, as the extenders of kube-scheduler do.

use super::{Framework, choice};
use crate::{Decision, ExtenderResponse, NodeId, NodeSet, PodInfo, Rejection, Snapshot, Ticket};
use std::{collections::BTreeMap, fmt, sync::Arc};

/// For which pods the outside is asked, and what it has not answered yet.
#[derive(Default)]
pub(super) struct Questions {
    concerns: Option<Box<dyn Fn(&PodInfo) -> bool + Send>>,
    open: BTreeMap<Ticket, Open>,
    asked: u64,
}

#[derive(Debug)]
struct Open {
    pod: Arc<PodInfo>,
    /// What has been refused so far.
    why: Rejection,
    /// Nodes that fit and were not among the candidates.
    unasked: NodeSet,
}

impl fmt::Debug for Questions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.open.fmt(f)
    }
}

impl Questions {
    pub(super) fn concern(&self, pod: &PodInfo) -> bool {
        self.concerns.as_ref().is_some_and(|concerns| concerns(pod))
    }

    fn file(&mut self, question: Open) -> Ticket {
        self.asked += 1;
        self.open.insert(Ticket(self.asked), question);
        Ticket(self.asked)
    }
}

impl Framework {
    /// The name under which nodes are refused outside.
    pub const EXTENDER: &'static str = "Extender";

    /// Gives something outside the last word on the pods that it `concerns`, by [`Decision::Ask`] and [`Decision::AskToPreempt`].
    ///
    /// Such pods are placed one by one: a group with one of them in it gets [`Decision::Wait`].
    pub fn with_extender(mut self, concerns: impl Fn(&PodInfo) -> bool + Send + 'static) -> Self {
        self.questions.concerns = Some(Box::new(concerns));
        self
    }

    pub(super) fn ask(&mut self, pod: Arc<PodInfo>, cluster: &Snapshot) -> Decision {
        let mut why = Rejection::of(cluster.nodes().len());
        let mut unasked = self.among(&pod, cluster, cluster.nodes(), &mut why);
        let nominated = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let mut candidates = Vec::from_iter(nominated.filter(|node| unasked.contains(*node)));
        if candidates.is_empty() {
            let count = self.num_nodes_to_score(cluster.nodes().len());
            choice::sample(&pod, &unasked, count, &mut candidates);
        }
        candidates.iter().for_each(|node| unasked.remove(*node));
        self.ask_about(candidates, Open { pod, why, unasked }, cluster)
    }

    fn ask_about(&mut self, candidates: Vec<NodeId>, open: Open, cluster: &Snapshot) -> Decision {
        if !candidates.is_empty() {
            let ticket = self.questions.file(open);
            return Decision::Ask { ticket, candidates };
        }
        let mut rooms = self.preemption_candidates(&open.pod, cluster, &open.why);
        rooms.retain(|room| cluster.nodes().contains(room.node));
        if rooms.is_empty() {
            return Decision::Wait(open.why);
        }
        let ticket = self.questions.file(open);
        Decision::AskToPreempt { ticket, rooms }
    }

    pub(super) fn answered(
        &mut self,
        ticket: Ticket,
        answer: ExtenderResponse,
        cluster: &Snapshot,
    ) -> Decision {
        let Some(mut open) = self.questions.open.remove(&ticket) else {
            return Decision::Wait(Rejection::default());
        };
        match answer {
            ExtenderResponse::Nodes(nodes) => {
                if let Some(node) = self.best_of(nodes.into_iter().collect(), &mut open, cluster) {
                    return Decision::Bind(node);
                }
            }
            ExtenderResponse::Rejected(why) => open.why.extend(&why),
            ExtenderResponse::Refused(text) => {
                open.why.refuse_pod(Self::EXTENDER, text);
                return Decision::Wait(open.why);
            }
            ExtenderResponse::Rooms(mut rooms) => {
                rooms
                    .retain(|room| !room.victims.is_empty() && cluster.nodes().contains(room.node));
                return Decision::by_room(Self::best_candidates(&rooms).next(), open.why);
            }
        }
        // A pod's sample is the same at each attempt, so the other nodes get their turn now
        let mut others = std::mem::take(&mut open.unasked);
        others.intersect(cluster.nodes());
        self.ask_about(others.iter().collect(), open, cluster)
    }

    /// The best of the nodes with `points` from outside, among those that still fit.
    fn best_of(
        &mut self,
        points: BTreeMap<NodeId, i64>,
        open: &mut Open,
        cluster: &Snapshot,
    ) -> Option<NodeId> {
        let accepted = points.keys().copied().collect();
        let nodes = self.among(&open.pod, cluster, &accepted, &mut open.why);
        if nodes.is_empty() {
            return None;
        }
        self.ids.clear();
        self.ids.extend(nodes.iter());
        self.rate(&open.pod, cluster, |_, _, _| {});
        for (total, node) in self.totals.iter_mut().zip(&self.ids) {
            *total = total.saturating_add(points[node]);
        }
        choice::best(&open.pod, cluster, &self.ids, &self.totals, self.ties)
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

    fn question(decision: Decision) -> (Ticket, Vec<NodeId>) {
        match decision {
            Decision::Ask { ticket, candidates } => (ticket, candidates),
            other => panic!("no question: {other:?}"),
        }
    }

    #[test]
    fn a_node_that_filled_up_during_the_question_is_not_taken() {
        let (mut cluster, mut scheduler) =
            (cluster(3), plugins::kubernetes().with_extender(|_| true));
        let (ticket, nodes) = question(scheduler.schedule(&[pod("p")], &cluster));
        cluster.place(&pod("faster"), nodes[0]);
        let answer = ExtenderResponse::Nodes(vec![(nodes[0], 900), (nodes[1], 0), (nodes[2], 10)]);
        assert_eq!(
            scheduler.resume(ticket, answer, &cluster),
            Decision::Bind(nodes[2])
        );
    }

    #[test]
    fn nodes_outside_a_refused_sample_are_asked_about_too() {
        let cluster = cluster(400);
        let mut scheduler = plugins::kubernetes()
            .with_percentage_of_nodes_to_score(25)
            .with_extender(|_| true);
        let (ticket, sample) = question(scheduler.schedule(&[pod("p")], &cluster));
        let (_, others) =
            question(scheduler.resume(ticket, ExtenderResponse::Nodes(vec![]), &cluster));
        assert_eq!(sample.len() + others.len(), 400);
        assert!(sample.iter().all(|node| !others.contains(node)));
    }
}
