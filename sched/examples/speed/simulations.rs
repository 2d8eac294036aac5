//! How long `simulate` takes for a full cluster.

use crate::{NODES, micros, now, workloads};
use luthier_sched::{Interner, NodeId, PodInfo, SimulatedChange, Snapshot, plugins, simulate};
use std::sync::Arc;

pub(crate) const PODS: usize = 150_000;

/// For each question, the median of the milliseconds that it takes a scheduler that has never seen the cluster and scores all nodes.
pub(crate) fn measure() -> [(&'static str, f64); 3] {
    let mut cluster = Snapshot::default();
    for n in 0..NODES {
        cluster.set_node(workloads::node(n));
    }
    let mut interner = Interner::default();
    for n in 0..PODS {
        // The thirty pods of a node are of thirty Deployments
        let node = NodeId((n / (PODS / NODES)) as u32);
        cluster.place(&interner.pod(&workloads::of_a_deployment(n)), node);
    }
    let time = |changes: &[SimulatedChange], placed: usize| {
        let mut times = [(); 5].map(|()| {
            let begun = now();
            let result = simulate(&mut plugins::kubernetes(), &cluster, changes.to_vec());
            assert_eq!(result.placed.len() - result.preempted.len(), placed);
            micros(begun) / 1e3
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
            add(100, |n| workloads::of_a_deployment(n * 50)),
        ),
        ("add a pod that preempts 20", add(1, workloads::preemptor)),
    ]
}
