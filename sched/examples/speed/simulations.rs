//! Measures the duration of `simulate` on a full cluster.

use crate::{NODES, micros, now, workloads};
use luthier_sched::{Interner, NodeId, PodInfo, SimulatedChange, Snapshot, plugins, simulate};
use std::sync::Arc;

pub(crate) const PODS: usize = 150_000;

/// Returns the median duration of each scenario in milliseconds, with cold caches and all nodes
/// scored.
pub(crate) fn measure() -> [(&'static str, f64); 3] {
    let mut cluster = Snapshot::default();
    for n in 0..NODES {
        cluster.set_node(workloads::node(n));
    }
    let mut interner = Interner::default();
    for n in 0..PODS {
        // The 30 pods of a node belong to 30 different Deployments.
        let node = NodeId((n / (PODS / NODES)) as u32);
        cluster.place(&interner.pod(&workloads::deployment_pod(n)), node);
    }
    let time = |changes: &[SimulatedChange], placed: usize| {
        let mut times = [(); 5].map(|()| {
            let start = now();
            let result = simulate(&mut plugins::kubernetes(), &cluster, changes.to_vec());
            assert_eq!(result.placed.len() - result.preempted.len(), placed);
            micros(start) / 1e3
        });
        times.sort_unstable_by(f64::total_cmp);
        times[2]
    };
    let add = |count, pod: fn(usize) -> PodInfo| {
        let pods = (PODS..PODS + count).map(pod).map(Arc::new);
        time(&[SimulatedChange::Pods(pods.collect())], count)
    };
    let drain = ["n1", "n2", "n3"].map(|name| SimulatedChange::Drained(name.into()));
    [
        ("drain 3 nodes", time(&drain, 90)),
        (
            "add 100 replicas",
            add(100, |n| workloads::deployment_pod(n * 50)),
        ),
        ("add a pod that preempts 20", add(1, workloads::preemptor)),
    ]
}
