//! The workloads of scheduler_perf, kube-scheduler's benchmark, plus harder ones in which all pods
//! differ.

use luthier_sched::{
    AccessMode, AffinityTerm, Claim, ClaimRef, NodeInfo, NodeSelector, NodeTerm, Operator, PodInfo,
    PodSelector, PodVolume, Requirement, Resources, Snapshot, SpreadConstraint, Taint, TaintEffect,
    Volume, WeightedAffinityTerm,
};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const MIB: i64 = 1 << 20;
/// The allocatable CPU of a node. Only pods that request more may be rejected.
pub(crate) const NODE_MILLICORES: i64 = 4_000;

/// A benchmark workload. Pod counts are for 5,000 nodes.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// The throughput that kube-scheduler must reach in scheduler_perf, in pods per second,
    /// including the API server.
    pub(crate) upstream_threshold: Option<f64>,
    /// The best time per pod of kube-scheduler's algorithm alone, in milliseconds on one core of
    /// the reference machine.
    pub(crate) upstream_ms: Option<f64>,
    pub(crate) node: fn(usize) -> NodeInfo,
    /// The number of pods that exist at the start, assigned to the nodes round-robin.
    pub(crate) initial: usize,
    /// The constructor for the initial pods, if they differ from the measured ones.
    pub(crate) initial_pod: Option<fn(usize) -> PodInfo>,
    /// The number of pods scheduled as a warm-up. After that, each new pod replaces the oldest.
    pub(crate) running: usize,
    pub(crate) measured: usize,
    pub(crate) pod: fn(usize) -> PodInfo,
    /// The number of pods that are scheduled together.
    pub(crate) gang: usize,
    /// The number of pods that are scheduled while the victims of a preemption terminate.
    pub(crate) termination_delay: usize,
    /// A change to apply to the cluster before the pod with the given index is scheduled.
    pub(crate) event: fn(&mut Snapshot, usize),
    /// The argument to `Framework::with_percentage_of_nodes_to_score`.
    pub(crate) percentage_of_nodes_to_score: u32,
}

const PLAIN: Workload = Workload {
    name: "",
    upstream_threshold: None,
    upstream_ms: None,
    node,
    initial: 5_000,
    initial_pod: None,
    running: 5_000,
    measured: 50_000,
    pod: plain,
    gang: 1,
    termination_delay: 0,
    event: |_, _| {},
    percentage_of_nodes_to_score: 0,
};

/// A cluster with four large pods on each node, where only small pods fit.
const CROWDED: Workload = Workload {
    initial: 20_000,
    initial_pod: Some(|n| sized(n, 900, 500)),
    ..PLAIN
};

// scheduler_perf injects preemptors and churn on a timer. Here, the interval is the number of pods
// that its threshold rate schedules in that time.
const PODS_PER_PREEMPTOR: usize = 32;
const PODS_PER_CHURN_EVENT: usize = 265;

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "basic",
        upstream_threshold: Some(270.0),
        upstream_ms: Some(1.3),
        initial: 1_000,
        running: 10_000,
        ..PLAIN
    },
    Workload {
        name: "all-differ",
        pod: unique_requests,
        measured: 20_000,
        ..PLAIN
    },
    Workload {
        name: "all-differ-all-nodes",
        pod: unique_requests,
        measured: 10_000,
        percentage_of_nodes_to_score: 100,
        ..PLAIN
    },
    Workload {
        name: "deployments",
        pod: deployment_pod,
        measured: 20_000,
        ..PLAIN
    },
    Workload {
        name: "daemonset",
        upstream_threshold: Some(390.0),
        initial: 0,
        pod: |n| plain(n).with_selector(named(format!("n{}", n % 500))),
        ..PLAIN
    },
    Workload {
        name: "preemption",
        pod: preemptor,
        running: 400,
        measured: 4_000,
        ..CROWDED
    },
    Workload {
        name: "preemption-async",
        upstream_threshold: Some(160.0),
        pod: |n| match n % PODS_PER_PREEMPTOR {
            0 => preemptor(n),
            _ => plain(n),
        },
        termination_delay: PODS_PER_PREEMPTOR / 2,
        ..CROWDED
    },
    Workload {
        name: "unschedulable",
        upstream_threshold: Some(170.0),
        upstream_ms: Some(6.0),
        initial_pod: Some(plain),
        pod: too_large,
        ..PLAIN
    },
    Workload {
        name: "unschedulable-all-differ",
        upstream_ms: Some(6.0),
        initial_pod: Some(plain),
        pod: |n| sized(n, 9_000 + n as i64, 500).with_priority(10),
        ..PLAIN
    },
    Workload {
        name: "mixed-churn",
        upstream_threshold: Some(265.0),
        initial: 0,
        running: 10_000,
        pod: |n| match n % PODS_PER_CHURN_EVENT {
            0 => too_large(n),
            _ => plain(n),
        },
        event: churn,
        ..PLAIN
    },
    Workload {
        name: "anti-affinity",
        upstream_threshold: Some(60.0),
        upstream_ms: Some(4.7),
        initial: 1_000,
        running: 2_000,
        pod: anti_affine,
        ..PLAIN
    },
    Workload {
        name: "matching-anti-affinity",
        upstream_threshold: Some(600.0),
        initial: 1_000,
        initial_pod: Some(anti_affine),
        pod: green,
        ..PLAIN
    },
    Workload {
        name: "affinity",
        upstream_threshold: Some(35.0),
        upstream_ms: Some(9.0),
        pod: |n| green(n).with_affinity(term(ZONE)),
        ..PLAIN
    },
    Workload {
        name: "preferred-affinity",
        upstream_threshold: Some(90.0),
        pod: |n| green(n).with_preferred_affinity(WeightedAffinityTerm::new(1, term(HOSTNAME))),
        ..PLAIN
    },
    Workload {
        name: "preferred-anti-affinity",
        upstream_threshold: Some(90.0),
        pod: |n| green(n).with_preferred_affinity(WeightedAffinityTerm::new(-1, term(HOSTNAME))),
        ..PLAIN
    },
    Workload {
        name: "node-affinity",
        upstream_threshold: Some(220.0),
        initial_pod: Some(plain),
        running: 10_000,
        pod: |n| {
            let zones = Requirement::new(ZONE, Operator::In, ["zone-0", "zone-1"]);
            plain(n).with_selector(NodeSelector::any([NodeTerm::labels([zones])]))
        },
        ..PLAIN
    },
    Workload {
        name: "spread",
        upstream_threshold: Some(85.0),
        upstream_ms: Some(2.9),
        initial_pod: Some(plain),
        pod: |n| green(n).with_spread(SpreadConstraint::new(5, ZONE, green_selector())),
        ..PLAIN
    },
    Workload {
        name: "preferred-spread",
        upstream_threshold: Some(125.0),
        initial_pod: Some(plain),
        pod: |n| {
            green(n)
                .with_spread(SpreadConstraint::new(5, ZONE, green_selector()).with_required(false))
        },
        ..PLAIN
    },
    Workload {
        name: "node-inclusion-policy",
        upstream_threshold: Some(68.0),
        node: |n| match n % 5 {
            0 => node(n).with_taint(Taint::new("foo", "", TaintEffect::NoSchedule)),
            _ => node(n),
        },
        initial: 0,
        // Half of the 4,000 pods that fill the cluster in scheduler_perf.
        running: 2_000,
        pod: |n| {
            green(n).with_spread(
                SpreadConstraint::new(1, HOSTNAME, green_selector())
                    .with_node_inclusion(true, true),
            )
        },
        ..PLAIN
    },
    Workload {
        name: "volumes",
        upstream_threshold: Some(48.0),
        node: |n| node(n).with_attach_limit("disks", 39),
        event: bind_claim,
        pod: |n| plain(n).with_volume(PodVolume::Claim(format!("c{n}").into())),
        measured: 20_000,
        ..PLAIN
    },
    Workload {
        name: "gang",
        gang: 10,
        ..PLAIN
    },
];

pub(crate) fn node(n: usize) -> NodeInfo {
    let name = format!("n{n}");
    NodeInfo::new(&*name)
        .with_allocatable(Resources::new(NODE_MILLICORES, 32 << 30))
        .with_label(HOSTNAME, &*name)
        .with_label(ZONE, format!("zone-{}", n % 3))
}

fn sized(n: usize, cpu: i64, mib: i64) -> PodInfo {
    PodInfo::new(format!("pod-{n}"))
        .with_namespace("default")
        .with_container("pause:3.10")
        .with_requests(Resources::new(cpu, mib * MIB))
}

fn plain(n: usize) -> PodInfo {
    sized(n, 100, 500)
}

pub(crate) fn preemptor(n: usize) -> PodInfo {
    sized(n, 3_000, 500).with_priority(10)
}

fn too_large(n: usize) -> PodInfo {
    sized(n, 9_000, 500).with_priority(10)
}

/// Returns a pod whose requests are unique among any 96,709 consecutive pods.
fn unique_requests(n: usize) -> PodInfo {
    sized(n, 100 + n as i64 % 97, 100 + n as i64 % 997)
}

/// Returns a pod of one of 50 Deployments, to which the default spread constraints apply.
pub(crate) fn deployment_pod(n: usize) -> PodInfo {
    let app = format!("app-{}", n % 50);
    plain(n)
        .with_label("app", &*app)
        .with_peers(PodSelector::label("app", app))
}

fn named(node: String) -> NodeSelector {
    let own = Requirement::new("metadata.name", Operator::In, [node]);
    NodeSelector::any([NodeTerm::default().with_name(own)])
}

fn green(n: usize) -> PodInfo {
    plain(n).with_label("color", "green")
}

fn green_selector() -> PodSelector {
    PodSelector::label("color", "green")
}

fn term(topology: &str) -> AffinityTerm {
    AffinityTerm::new(topology, "default", green_selector())
}

fn anti_affine(n: usize) -> PodInfo {
    green(n).with_anti_affinity(term(HOSTNAME))
}

/// Alternately adds and removes a node without allocatable resources.
fn churn(cluster: &mut Snapshot, n: usize) {
    if n.is_multiple_of(PODS_PER_CHURN_EVENT) && cluster.remove_node("churn").is_none() {
        cluster.set_node(NodeInfo::new("churn"));
    }
}

/// Creates the bound claim and volume of pod `n`.
fn bind_claim(cluster: &mut Snapshot, n: usize) {
    let (claim_name, volume_name) = (format!("c{n}"), format!("v{n}"));
    let claim = Claim::new("default", &*claim_name)
        .with_class("csi")
        .with_size(1)
        .with_access(AccessMode::OneNode)
        .with_volume(&*volume_name, true);
    let volume = Volume::new(&*volume_name, 1)
        .with_class("csi")
        .with_handle("disks", &*volume_name)
        .with_claim(ClaimRef::to(&claim));
    cluster.set_claim("default", claim_name, Some(claim));
    cluster.set_volume(volume_name, Some(volume));
}
