//! A plugin of one's own among those of Kubernetes, and how fast it is beside the same rule built in.
//!
//! `cargo run --release -p luthier-sched --example plugin`. The rule is in a file of its own, `cordon.rs`.

mod cordon;

use cordon::Cordon;
use luthier_sched::{
    Decision, Framework, NodeInfo, PerNodeFilter, PodInfo, Resources, Scheduler, Snapshot, plugins,
};
use std::{sync::Arc, time::Instant};

const NODES: usize = 5_000;
const PODS: usize = 10_000;

fn cluster() -> Snapshot {
    let mut cluster = Snapshot::default();
    for n in 0..NODES {
        let room = Resources::new(32_000, 128 << 30);
        let node = NodeInfo::new(format!("node-{n}")).with_allocatable(room);
        cluster.set_node(node.with_unschedulable(n % 10 == 0));
    }
    cluster
}

fn rest(framework: Framework) -> Framework {
    framework
        .filter(plugins::TaintToleration::default())
        .filter(plugins::NodeResourcesFit::default())
        .score(plugins::NodeResourcesFit::default(), 1)
        .score(plugins::BalancedAllocation::default(), 1)
}

/// Decisions a second. One pod in `odd` is like no other.
#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn speed(mut scheduler: Framework, odd: usize) -> f64 {
    let mut cluster = cluster();
    let begun = Instant::now();
    for n in 0..PODS {
        let cpu = if n % odd == 0 { n as i64 % 997 } else { 100 };
        let pod = PodInfo::new(format!("pod-{n}")).with_requests(Resources::new(cpu, 1 << 20));
        let pod = Arc::new(pod);
        let decision = scheduler.schedule(std::slice::from_ref(&pod), &cluster);
        let Decision::Bind(node) = decision else {
            unreachable!("there is room")
        };
        assert!(!cluster.unschedulable().contains(node));
        scheduler.reserve(&pod, node, &mut cluster);
    }
    PODS as f64 / begun.elapsed().as_secs_f64()
}

fn main() {
    for (pods, odd) in [("one pod in ten differs", 10), ("all pods differ", 1)] {
        let (mut own, mut built_in) = (0f64, 0f64);
        for _ in 0..5 {
            let cordon = Framework::default().filter(PerNodeFilter::new(Cordon));
            own = own.max(speed(rest(cordon), odd));
            let same = Framework::default().filter(plugins::NodeUnschedulable::new());
            built_in = built_in.max(speed(rest(same), odd));
        }
        println!(
            "{pods}: one's own {own:.0} decisions a second, built in {built_in:.0}: {:.2}",
            own / built_in
        );
    }
}
