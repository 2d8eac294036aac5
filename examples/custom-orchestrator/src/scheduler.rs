//! A minimal [`Scheduler`].

use luthier::sched::{
    Decision, Explanation, NodeId, PodInfo, Reason, Rejection, Resolution, ResourceColumns,
    Scheduler, Snapshot, Verdict,
};
use std::sync::Arc;

/// The name under which rejections and scores are reported.
const PLUGIN_NAME: &str = "LeastPods";
const NODE_FULL: Reason = Reason::fixed("node(s) were full", Resolution::Preemption);

/// A scheduler that picks the node with the fewest pods among those where the pod fits.
///
/// Ties are broken by node name.
#[derive(Debug, Default)]
pub struct LeastPodsScheduler;

impl Scheduler for LeastPodsScheduler {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        // Several pods are placed all or nothing. Each goes into a copy of the snapshot, so that
        // the next one sees the resources it takes.
        let mut trial = cluster.fork();
        let mut chosen = vec![];
        for pod in pods {
            let feasible = trial.nodes().iter().filter(|node| fits(pod, &trial, *node));
            let best = feasible.min_by_key(|node| (trial.pods(*node).len(), trial.name(*node)));
            let Some(node) = best else {
                let mut rejection = Rejection::of(cluster.nodes().len());
                rejection.refuse(PLUGIN_NAME, &NODE_FULL, cluster.nodes());
                return Decision::Wait(rejection);
            };
            trial.place(pod, node);
            chosen.push(node);
        }
        match chosen[..] {
            [node] => Decision::Bind(node),
            _ => Decision::Group(chosen),
        }
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let mut verdicts = vec![];
        for node in cluster.nodes().iter() {
            let verdict = if fits(pod, cluster, node) {
                let score = -(cluster.pods(node).len() as i64);
                Verdict::Fits(vec![(PLUGIN_NAME, score)])
            } else {
                Verdict::refused(PLUGIN_NAME, &NODE_FULL)
            };
            verdicts.push((node, verdict));
        }
        Explanation::new(verdicts)
    }
}

/// Returns whether `node` has enough free CPU, memory and pod slots for `pod`.
fn fits(pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> bool {
    let free = |resource: &ResourceColumns| {
        resource.allocatable[node.index()] - resource.requested[node.index()]
    };
    free(cluster.cpu()) >= pod.requests.cpu
        && free(cluster.memory()) >= pod.requests.memory
        && free(cluster.pod_counts()) >= 1
}
