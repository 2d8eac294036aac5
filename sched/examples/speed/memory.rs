//! Measures the memory use of a very large cluster.

use crate::workloads;
use luthier_sched::{
    Decision, Interner, NodeId, Operator, PodInfo, PodSelector, Requirement, Resources, Scheduler,
    Snapshot, Toleration, plugins,
};
use std::{error::Error, sync::Arc};

pub(crate) const NODES: usize = 50_000;
pub(crate) const PODS: usize = 1_500_000;
const DEPLOYMENTS: usize = 15_000;

/// The growth of the resident set, in bytes.
pub(crate) struct Memory {
    pub(crate) per_node: usize,
    pub(crate) per_pod: usize,
    /// The caches of a scheduler that has seen more classes of pods than they hold.
    pub(crate) caches: usize,
    pub(crate) total: usize,
}

pub(crate) fn measure() -> Result<Memory, Box<dyn Error>> {
    let empty = resident()?;
    let mut cluster = Snapshot::default();
    for n in 0..NODES {
        cluster.set_node(workloads::node(n));
    }
    let with_nodes = resident()?;
    let mut interner = Interner::default();
    for n in 0..PODS {
        let node = NodeId((n % NODES) as u32);
        let pod = pod(n).with_node_name(cluster.name(node));
        cluster.place(&interner.pod(&pod), node);
    }
    let with_pods = resident()?;
    let mut scheduler = plugins::kubernetes();
    for n in 0..140 {
        let decision = scheduler.schedule(&[Arc::new(pod(PODS + n / 2))], &cluster);
        assert!(matches!(decision, Decision::Bind(_)));
    }
    let all = resident()?;
    Ok(Memory {
        per_node: (with_nodes - empty) / NODES,
        per_pod: (with_pods - with_nodes) / PODS,
        caches: all.saturating_sub(with_pods),
        total: all - empty,
    })
}

/// Returns a pod of a Deployment, with the labels and tolerations that Kubernetes adds.
fn pod(n: usize) -> PodInfo {
    let deployment = n % DEPLOYMENTS;
    let (app, hash) = (format!("app-{deployment}"), format!("{deployment:010x}"));
    let labels = [("app", &*app), ("pod-template-hash", &*hash)];
    let peers = labels.map(|(key, value)| Requirement::new(key, Operator::In, [value]));
    let mut pod = PodInfo::new(format!("{app}-{hash}-{n:05x}"))
        .with_uid(format!("{n:036x}"))
        .with_namespace(format!("team-{}", deployment % 500))
        .with_container(format!("registry.example.com/{app}:1.0.0"))
        .with_requests(Resources::new(100, 500 << 20))
        .with_toleration(Toleration::exists("node.kubernetes.io/not-ready"))
        .with_toleration(Toleration::exists("node.kubernetes.io/unreachable"))
        .with_peers(PodSelector::new(peers));
    pod.labels = labels.into();
    pod
}

fn resident() -> Result<usize, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
    let kib = line.ok_or("/proc/self/status has no VmRSS")?;
    Ok(kib.trim().trim_end_matches(" kB").parse::<usize>()? << 10)
}
