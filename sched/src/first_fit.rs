use crate::{
    Decision, Explanation, NodeId, NodeSet, PodInfo, Reason, Rejection, Resolution, Scheduler,
    Snapshot, Verdict,
};
use std::sync::Arc;

/// The smallest scheduler there is: the first node with enough cpu, memory and places left. It knows no labels, taints or ports.
///
/// Good for a test, and to begin one's own from.
#[derive(Debug, Default)]
pub struct FirstFit;

const NAME: &str = "FirstFit";
const FULL: Reason = Reason::fixed("node(s) had no room", Resolution::Preemption);

fn fits(pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> bool {
    let i = node.index();
    [
        (cluster.cpu(), pod.requests.cpu),
        (cluster.memory(), pod.requests.memory),
        (cluster.pod_counts(), 1),
    ]
    .iter()
    .all(|(has, wants)| has.requested[i] + wants <= has.allocatable[i])
}

impl Scheduler for FirstFit {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let mut trial = cluster.fork();
        let mut places = vec![];
        for pod in pods {
            let Some(node) = trial.nodes().iter().find(|n| fits(pod, &trial, *n)) else {
                let mut why = Rejection::of(cluster.nodes().len());
                why.refuse(NAME, &FULL, cluster.nodes());
                return Decision::Wait(why);
            };
            trial.place(pod, node);
            places.push(node);
        }
        match places[..] {
            [node] => Decision::Bind(node),
            _ => Decision::Group(places),
        }
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let verdict = |node| match fits(pod, cluster, node) {
            true => Verdict::Fits(vec![]),
            false => Verdict::refused(NAME, &FULL),
        };
        let nodes: &NodeSet = cluster.nodes();
        Explanation::new(nodes.iter().map(|n| (n, verdict(n))).collect())
    }
}
