//! A scheduler without plugins.

use crate::{
    Decision, Explanation, NodeId, NodeSet, PodInfo, Reason, Rejection, Resolution, Scheduler,
    Snapshot, Verdict,
};
use std::sync::Arc;

/// A minimal scheduler that picks the first node with enough CPU, memory and pod capacity.
///
/// It ignores labels, taints and ports. Use it in tests or as a starting point for a custom
/// scheduler.
///
/// ```
/// use luthier_sched::*;
///
/// let mut cluster = Snapshot::default();
/// let node = cluster.set_node(NodeInfo::new("a").with_allocatable(Resources::new(1_000, 0)));
/// assert_eq!(FirstFit.schedule(&[PodInfo::new("web").into()], &cluster), Decision::Bind(node));
/// ```
#[derive(Debug, Default)]
pub struct FirstFit;

const NAME: &str = "FirstFit";
const INSUFFICIENT_RESOURCES: Reason = Reason::fixed("node(s) had no room", Resolution::Preemption);

fn fits(pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> bool {
    let i = node.index();
    [
        (cluster.cpu(), pod.requests.cpu),
        (cluster.memory(), pod.requests.memory),
        (cluster.pod_counts(), 1),
    ]
    .iter()
    .all(|(column, request)| column.requested[i] + request <= column.allocatable[i])
}

impl Scheduler for FirstFit {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let mut fork = cluster.fork();
        let mut placements = vec![];
        for pod in pods {
            let Some(node) = fork.nodes().iter().find(|n| fits(pod, &fork, *n)) else {
                let mut rejection = Rejection::of(cluster.nodes().len());
                rejection.refuse(NAME, &INSUFFICIENT_RESOURCES, cluster.nodes());
                return Decision::Wait(rejection);
            };
            fork.place(pod, node);
            placements.push(node);
        }
        match placements[..] {
            [node] => Decision::Bind(node),
            _ => Decision::Group(placements),
        }
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let verdict = |node| {
            if fits(pod, cluster, node) {
                Verdict::Fits(vec![])
            } else {
                Verdict::refused(NAME, &INSUFFICIENT_RESOURCES)
            }
        };
        let nodes: &NodeSet = cluster.nodes();
        Explanation::new(nodes.iter().map(|n| (n, verdict(n))).collect())
    }
}
