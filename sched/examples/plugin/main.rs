//! Adds a custom filter to the built-in plugins, and compares its speed with the equivalent
//! built-in filter.
//!
//! Run it with `cargo run --release -p luthier-sched --example plugin`. The filter is in
//! `cordon.rs`.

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
        let allocatable = Resources::new(32_000, 128 << 30);
        let node = NodeInfo::new(format!("node-{n}")).with_allocatable(allocatable);
        cluster.set_node(node.with_unschedulable(n % 10 == 0));
    }
    cluster
}

fn add_other_plugins(framework: Framework) -> Framework {
    framework
        .filter(plugins::TaintToleration::default())
        .filter(plugins::NodeResourcesFit::default())
        .score(plugins::NodeResourcesFit::default(), 1)
        .score(plugins::BalancedAllocation::default(), 1)
}

/// Returns the number of decisions per second. One pod in `vary_every` has a different CPU request.
#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn decisions_per_second(mut scheduler: Framework, vary_every: usize) -> f64 {
    let mut cluster = cluster();
    let start = Instant::now();
    for n in 0..PODS {
        let cpu = if n % vary_every == 0 {
            n as i64 % 997
        } else {
            100
        };
        let pod = PodInfo::new(format!("pod-{n}")).with_requests(Resources::new(cpu, 1 << 20));
        let pod = Arc::new(pod);
        let decision = scheduler.schedule(std::slice::from_ref(&pod), &cluster);
        let Decision::Bind(node) = decision else {
            unreachable!("the cluster has capacity for all pods")
        };
        assert!(!cluster.unschedulable().contains(node));
        scheduler.reserve(&pod, node, &mut cluster);
    }
    PODS as f64 / start.elapsed().as_secs_f64()
}

fn main() {
    for (pods, vary_every) in [("one pod in ten differs", 10), ("all pods differ", 1)] {
        let (mut custom, mut built_in) = (0f64, 0f64);
        for _ in 0..5 {
            let cordon = Framework::default().filter(PerNodeFilter::new(Cordon));
            custom = custom.max(decisions_per_second(add_other_plugins(cordon), vary_every));
            let unschedulable = Framework::default().filter(plugins::NodeUnschedulable::new());
            built_in = built_in.max(decisions_per_second(
                add_other_plugins(unschedulable),
                vary_every,
            ));
        }
        println!(
            "{pods}: custom {custom:.0} decisions/s, built-in {built_in:.0} decisions/s, ratio {:.2}",
            custom / built_in
        );
    }
}
