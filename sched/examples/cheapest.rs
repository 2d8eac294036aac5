//! A scheduler of one's own: packs pods onto the machines that cost least, and leaves dear ones empty.
//!
//! `cargo run -p luthier-sched --example cheapest` runs it through the contract that every scheduler is held to, and lets it place some pods.

use luthier_sched::{
    Decision, Explanation, NodeId, NodeInfo, PodInfo, Reason, Rejection, Resolution, Resources,
    Scheduler, Snapshot, Verdict, testing,
};
use std::{cmp::Reverse, sync::Arc};

/// Reads a node's price from its label `price`, in cents an hour; a node without one is free.
#[derive(Debug)]
struct Cheapest;

const FULL: Reason = Reason::fixed("node(s) had no room", Resolution::Preemption);

fn fits(pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> bool {
    let wanted = [
        (cluster.cpu(), pod.requests.cpu),
        (cluster.memory(), pod.requests.memory),
        (cluster.pod_counts(), 1),
    ];
    let (i, mut wanted) = (node.index(), wanted.iter());
    wanted.all(|(column, asked)| column.requested[i] + asked <= column.allocatable[i])
}

/// A machine that runs already costs nothing more; among equals, the fullest.
fn cost(cluster: &Snapshot, node: NodeId) -> (u32, Reverse<i64>) {
    let info = cluster.info(node);
    let price = info.and_then(|n| n.labels.get("price")?.parse().ok());
    let idle = cluster.pods(node).is_empty();
    let more = if idle { price.unwrap_or(0) } else { 0 };
    (more, Reverse(cluster.cpu().requested[node.index()]))
}

impl Scheduler for Cheapest {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let (mut trial, mut places) = (cluster.fork(), vec![]);
        for pod in pods {
            let possible = trial.nodes().iter().filter(|n| fits(pod, &trial, *n));
            let Some(node) = possible.min_by_key(|n| (cost(&trial, *n), *n)) else {
                let mut why = Rejection::of(cluster.nodes().len());
                why.refuse("Cheapest", &FULL, cluster.nodes());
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
            true => Verdict::Fits(vec![("Cheapest", -i64::from(cost(cluster, node).0))]),
            false => Verdict::refused("Cheapest", &FULL),
        };
        Explanation::new(cluster.nodes().iter().map(|n| (n, verdict(n))).collect())
    }
}

fn main() {
    for outcome in testing::run(&|| Box::new(Cheapest)) {
        println!("{outcome}");
        assert!(outcome.result.is_ok());
    }
    let mut cluster = Snapshot::default();
    for (name, price) in [("dear", "90"), ("cheap", "10"), ("fair", "30")] {
        let room = Resources::new(4_000, 16 << 30);
        let node = NodeInfo::new(name).with_allocatable(room);
        cluster.set_node(node.with_label("price", price));
    }
    for n in 0..10 {
        let pod = PodInfo::new(format!("web-{n}")).with_requests(Resources::new(1_000, 1 << 30));
        let pod = Arc::new(pod);
        let Decision::Bind(node) = Cheapest.schedule(std::slice::from_ref(&pod), &cluster) else {
            unreachable!("there is room for twelve")
        };
        Cheapest.reserve(&pod, node, &mut cluster);
        println!("{} runs on {}", pod.name, cluster.name(node));
    }
}
