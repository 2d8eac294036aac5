//! The shapes of scheduler_perf, which kube-scheduler is measured with, and harder ones in which no two pods are alike.

use luthier_sched::{
    AccessMode, AffinityTerm, Claim, ClaimRef, NodeInfo, NodeSelector, NodeTerm, Operator, PodInfo,
    PodSelector, PodVolume, Requirement, Resources, Snapshot, SpreadConstraint, Taint, TaintEffect,
    Volume, WeightedAffinityTerm,
};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const MIB: i64 = 1 << 20;
/// The cpu of a node, in thousandths of a core. A pod that asks for more must be refused, and no other.
pub(crate) const NODE_CPU: i64 = 4_000;

/// A kind of load. Numbers of pods are for 5,000 nodes.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Pods a second that we want, on the reference machine.
    pub(crate) bar: Option<f64>,
    /// Pods a second that kube-scheduler must reach in scheduler_perf, API server included.
    pub(crate) upstream_threshold: Option<f64>,
    /// Milliseconds a pod that kube-scheduler's algorithm alone takes at best, on one core of the reference machine.
    pub(crate) upstream_ms: Option<f64>,
    pub(crate) node: fn(usize) -> NodeInfo,
    /// Pods that are there from the start, dealt out to the nodes in turn.
    pub(crate) initial: usize,
    /// What they are like, if not like the others.
    pub(crate) initial_pod: Option<fn(usize) -> PodInfo>,
    /// Pods that are scheduled before the measurement. From then on the oldest ends for each that comes.
    pub(crate) running: usize,
    pub(crate) measured: usize,
    pub(crate) pod: fn(usize) -> PodInfo,
    /// Pods that are placed together.
    pub(crate) gang: usize,
    /// Pods that are scheduled while the victims of a preemption end.
    pub(crate) grace: usize,
    /// What else happens before the pod with that number comes.
    pub(crate) event: fn(&mut Snapshot, usize),
    /// See `Framework::with_percentage_of_nodes_to_score`.
    pub(crate) sample: u32,
}

const PLAIN: Workload = Workload {
    name: "",
    bar: None,
    upstream_threshold: None,
    upstream_ms: None,
    node,
    initial: 5_000,
    initial_pod: None,
    running: 5_000,
    measured: 50_000,
    pod: plain,
    gang: 1,
    grace: 0,
    event: |_, _| {},
    sample: 0,
};

/// Four pods on each node leave room for small ones only.
const CROWDED: Workload = Workload {
    initial: 20_000,
    initial_pod: Some(|n| sized(n, 900, 500)),
    ..PLAIN
};

// Upstream paces its disturbances by the clock. Here they come once in as many pods as upstream's threshold schedules in that time.
const PREEMPTOR_EVERY: usize = 32;
const CHURN_EVERY: usize = 265;

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "basic",
        bar: Some(100_000.0),
        upstream_threshold: Some(270.0),
        upstream_ms: Some(1.3),
        initial: 1_000,
        running: 10_000,
        ..PLAIN
    },
    Workload {
        name: "all-differ",
        pod: differs,
        measured: 20_000,
        ..PLAIN
    },
    Workload {
        name: "all-differ-all-nodes",
        bar: Some(14_000.0),
        pod: differs,
        measured: 10_000,
        sample: 100,
        ..PLAIN
    },
    Workload {
        name: "deployments",
        pod: of_a_deployment,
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
        bar: Some(8_000.0),
        pod: preemptor,
        running: 400,
        measured: 4_000,
        ..CROWDED
    },
    Workload {
        name: "preemption-async",
        bar: Some(8_000.0),
        upstream_threshold: Some(160.0),
        pod: |n| match n % PREEMPTOR_EVERY {
            0 => preemptor(n),
            _ => plain(n),
        },
        grace: PREEMPTOR_EVERY / 2,
        ..CROWDED
    },
    Workload {
        name: "unschedulable",
        bar: Some(60_000.0),
        upstream_threshold: Some(170.0),
        upstream_ms: Some(6.0),
        initial_pod: Some(plain),
        pod: too_large,
        ..PLAIN
    },
    Workload {
        name: "unschedulable-all-differ",
        bar: Some(60_000.0),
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
        pod: |n| match n % CHURN_EVERY {
            0 => too_large(n),
            _ => plain(n),
        },
        event: churn,
        ..PLAIN
    },
    Workload {
        name: "anti-affinity",
        bar: Some(90_000.0),
        upstream_threshold: Some(60.0),
        upstream_ms: Some(4.7),
        initial: 1_000,
        running: 2_000,
        pod: apart,
        ..PLAIN
    },
    Workload {
        name: "matching-anti-affinity",
        bar: Some(90_000.0),
        upstream_threshold: Some(600.0),
        initial: 1_000,
        initial_pod: Some(apart),
        pod: green,
        ..PLAIN
    },
    Workload {
        name: "affinity",
        bar: Some(80_000.0),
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
        bar: Some(75_000.0),
        upstream_threshold: Some(85.0),
        upstream_ms: Some(2.9),
        initial_pod: Some(plain),
        pod: |n| green(n).with_spread(SpreadConstraint::new(5, ZONE, greens())),
        ..PLAIN
    },
    Workload {
        name: "preferred-spread",
        bar: Some(75_000.0),
        upstream_threshold: Some(125.0),
        initial_pod: Some(plain),
        pod: |n| {
            green(n).with_spread(SpreadConstraint::new(5, ZONE, greens()).with_required(false))
        },
        ..PLAIN
    },
    Workload {
        name: "node-inclusion-policy",
        bar: Some(75_000.0),
        upstream_threshold: Some(68.0),
        node: |n| match n % 5 {
            0 => node(n).with_taint(Taint::new("foo", "", TaintEffect::NoSchedule)),
            _ => node(n),
        },
        initial: 0,
        // Half of the 4,000 that fill the cluster in upstream's run
        running: 2_000,
        pod: |n| {
            green(n).with_spread(
                SpreadConstraint::new(1, HOSTNAME, greens()).with_node_inclusion(true, true),
            )
        },
        ..PLAIN
    },
    Workload {
        name: "volumes",
        bar: Some(20_000.0),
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
        .with_allocatable(Resources::new(NODE_CPU, 32 << 30))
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

/// No two of 96,709 pods in a row ask for the same.
fn differs(n: usize) -> PodInfo {
    sized(n, 100 + n as i64 % 97, 100 + n as i64 % 997)
}

/// One of fifty Deployments, which are spread by default.
pub(crate) fn of_a_deployment(n: usize) -> PodInfo {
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

fn greens() -> PodSelector {
    PodSelector::label("color", "green")
}

fn term(topology: &str) -> AffinityTerm {
    AffinityTerm::new(topology, "default", greens())
}

fn apart(n: usize) -> PodInfo {
    green(n).with_anti_affinity(term(HOSTNAME))
}

/// A node without room comes, and goes the next time.
fn churn(cluster: &mut Snapshot, n: usize) {
    if n.is_multiple_of(CHURN_EVERY) && cluster.remove_node("churn").is_none() {
        cluster.set_node(NodeInfo::new("churn"));
    }
}

/// Each pod has a claim and a volume of its own.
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
