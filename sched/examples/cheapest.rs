//! A custom scheduler that packs pods onto the cheapest nodes and leaves expensive ones empty.
//!
//! `cargo run -p luthier-sched --example cheapest` runs the contract tests against it, then
//! schedules some pods.

use luthier_sched::{
    Decision, Explanation, NodeId, NodeInfo, PodInfo, Reason, Rejection, Resolution, Resources,
    Scheduler, Snapshot, Verdict, testing,
};
use std::{cmp::Reverse, sync::Arc};

/// A scheduler that reads each node's price, in cents per hour, from its `price` label. A node
/// without the label is free.
#[derive(Debug)]
pub(crate) struct Cheapest;

const INSUFFICIENT_RESOURCES: Reason = Reason::fixed("node(s) had no room", Resolution::Preemption);

fn fits(pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> bool {
    let requests = [
        (cluster.cpu(), pod.requests.cpu),
        (cluster.memory(), pod.requests.memory),
        (cluster.pod_counts(), 1),
    ];
    let (i, mut requests) = (node.index(), requests.iter());
    requests.all(|(column, request)| column.requested[i] + request <= column.allocatable[i])
}

/// Returns a key that sorts better nodes first: lowest additional cost, then fullest. A node that
/// already has pods costs nothing extra.
fn cost(cluster: &Snapshot, node: NodeId) -> (u32, Reverse<i64>) {
    let info = cluster.info(node);
    let price = info.and_then(|n| n.labels.get("price")?.parse().ok());
    let idle = cluster.pods(node).is_empty();
    let extra_cost = if idle { price.unwrap_or(0) } else { 0 };
    (extra_cost, Reverse(cluster.cpu().requested[node.index()]))
}

impl Scheduler for Cheapest {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let mut fork = cluster.fork();
        let mut placements = vec![];
        for pod in pods {
            let feasible = fork.nodes().iter().filter(|n| fits(pod, &fork, *n));
            let Some(node) = feasible.min_by_key(|n| (cost(&fork, *n), *n)) else {
                let mut rejection = Rejection::of(cluster.nodes().len());
                rejection.refuse("Cheapest", &INSUFFICIENT_RESOURCES, cluster.nodes());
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
                Verdict::Fits(vec![("Cheapest", -i64::from(cost(cluster, node).0))])
            } else {
                Verdict::refused("Cheapest", &INSUFFICIENT_RESOURCES)
            }
        };
        Explanation::new(cluster.nodes().iter().map(|n| (n, verdict(n))).collect())
    }
}

fn main() {
    let report = testing::verify_strict(&|| Box::new(Cheapest));
    print!("{report}");
    report.assert_passed();
    let mut cluster = Snapshot::default();
    for (name, price) in [("expensive", "90"), ("cheap", "10"), ("moderate", "30")] {
        let allocatable = Resources::new(4_000, 16 << 30);
        let node = NodeInfo::new(name).with_allocatable(allocatable);
        cluster.set_node(node.with_label("price", price));
    }
    for n in 0..10 {
        let pod = PodInfo::new(format!("web-{n}")).with_requests(Resources::new(1_000, 1 << 30));
        let pod = Arc::new(pod);
        let Decision::Bind(node) = Cheapest.schedule(std::slice::from_ref(&pod), &cluster) else {
            unreachable!("the cluster has capacity for twelve pods")
        };
        Cheapest.reserve(&pod, node, &mut cluster);
        println!("{} runs on {}", pod.name, cluster.name(node));
    }
}
