//! A randomly changing cluster, with a plain model from which its snapshot can be rebuilt.

use luthier_env::{Rng, WallTime};
use luthier_sched::{
    AccessMode, AffinityTerm, Claim, ClaimBinding, Decision, DisruptionBudget, Framework, HostPort,
    LabelMap, NodeId, NodeInfo, NodeSelector, NodeTerm, Operator, PodInfo, PodSelector, PodUid,
    PodVolume, PreferredNodeTerm, Protocol, Requirement, Resources, Scheduler, Snapshot,
    SpreadConstraint, StorageClass, Taint, TaintEffect, Toleration, Volume, WeightedAffinityTerm,
};
use std::{collections::BTreeMap, sync::Arc};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";

#[derive(Debug)]
pub(crate) struct TestCluster {
    /// The snapshot that is updated incrementally.
    pub(crate) cluster: Snapshot,
    nodes: BTreeMap<String, NodeInfo>,
    pods: BTreeMap<PodUid, (Arc<PodInfo>, String)>,
    provisions: BTreeMap<PodUid, Vec<ClaimBinding>>,
    nominated: BTreeMap<PodUid, (Arc<PodInfo>, String)>,
    namespaces: BTreeMap<&'static str, LabelMap>,
    budgets: BTreeMap<&'static str, DisruptionBudget>,
    /// The templates from which pods are created, as in workloads.
    templates: Vec<PodInfo>,
    pods_created: u64,
    /// The number of distinct node names.
    max_nodes: u64,
}

fn choose<'a, T>(of: &'a [T], rng: &mut Rng) -> &'a T {
    &of[rng.below(of.len() as u64) as usize]
}

/// Returns `true` with probability `1/n`.
fn once_in(n: u64, rng: &mut Rng) -> bool {
    rng.below(n) == 0
}

fn random_selector(rng: &mut Rng) -> PodSelector {
    match rng.below(5) {
        0 => PodSelector::default(),
        1 => PodSelector::new([Requirement::new("app", Operator::Exists, [""; 0])]),
        _ => PodSelector::label("app", *choose(&["a", "b", "c"], rng)),
    }
}

fn term(rng: &mut Rng) -> AffinityTerm {
    let topology = *choose(&[HOSTNAME, ZONE, "rack"], rng);
    let mut term = AffinityTerm::new(topology, *choose(&["x", "y"], rng), random_selector(rng));
    if once_in(4, rng) {
        term.namespace_labels = Some(PodSelector::label("team", *choose(&["red", "blue"], rng)));
    }
    term
}

fn node(name: &str, rng: &mut Rng) -> NodeInfo {
    let size = *choose(&[1_000, 2_000, 4_000], rng);
    let allocatable = Resources::new(size, 4 << 30).with_pods(2 + rng.below(8) as i64);
    let mut node = NodeInfo::new(name).with_allocatable(match rng.below(3) {
        0 => allocatable.with("example.com/gpu", 2),
        _ => allocatable,
    });
    node = node.with_label(HOSTNAME, name);
    if !once_in(6, rng) {
        node = node.with_label(ZONE, *choose(&["a", "b", "c"], rng));
    }
    if once_in(2, rng) {
        node = node.with_label("rack", *choose(&["1", "2"], rng));
    }
    if once_in(4, rng) {
        let effect = *choose(
            &[TaintEffect::NoSchedule, TaintEffect::PreferNoSchedule],
            rng,
        );
        node = node.with_taint(Taint::new("dedicated", "x", effect));
    }
    if once_in(3, rng) {
        node = node.with_image("large:1", 700 << 20);
    }
    if once_in(3, rng) {
        node = node.with_attach_limit("disks", 1 + rng.below(2) as i64);
    }
    if once_in(3, rng) {
        node = node.with_feature("Magic");
    }
    node.with_unschedulable(once_in(10, rng))
}

fn random_template(rng: &mut Rng) -> PodInfo {
    let cpu = *choose(&[0, 100, 500, 1_000], rng);
    let mut pod = PodInfo::new("")
        .with_namespace(*choose(&["x", "y"], rng))
        .with_requests(Resources::new(cpu, *choose(&[0, 1 << 28, 1 << 30], rng)))
        .with_priority(*choose(&[0, 0, 0, 5, 10], rng));
    if !once_in(5, rng) {
        pod = pod.with_label("app", *choose(&["a", "b", "c"], rng));
    }
    match rng.below(12) {
        0 => pod = pod.with_selector(NodeSelector::label(ZONE, "a")),
        1 => {
            let rack = Requirement::new("rack", Operator::Exists, [""; 0]);
            pod = pod.with_selector(NodeSelector::any([NodeTerm::labels([rack])]));
        }
        2 => {
            let own = Requirement::new("", Operator::In, ["n1"]);
            let term = NodeTerm::default().with_name(own);
            pod = pod.with_selector(NodeSelector::any([term]));
        }
        3 => {
            let rack = Requirement::new("rack", Operator::In, ["1"]);
            pod = pod.with_preferred(PreferredNodeTerm::new(7, NodeTerm::labels([rack])));
        }
        4 => pod = pod.with_toleration(Toleration::exists("")),
        5 => pod = pod.with_port(HostPort::new(Protocol::Tcp, 80)),
        6 => pod = pod.with_container("large:1"),
        7 => pod = pod.with_feature("Magic"),
        8 => {
            let gpu = pod.requests.clone().with("example.com/gpu", 1);
            pod = pod.with_requests(gpu);
        }
        9 => pod = pod.with_volume(PodVolume::Claim((*choose(&["c0", "c1", "c2"], rng)).into())),
        _ => {}
    }
    match rng.below(8) {
        0 => pod = pod.with_affinity(term(rng)),
        1 | 2 => pod = pod.with_anti_affinity(term(rng)),
        3 => {
            pod = pod.with_preferred_affinity(WeightedAffinityTerm::new(
                rng.below(9) as i64 - 4,
                term(rng),
            ));
        }
        _ => {}
    }
    if once_in(3, rng) {
        let spread = SpreadConstraint::new(
            1 + rng.below(2) as i64,
            *choose(&[HOSTNAME, ZONE], rng),
            random_selector(rng),
        );
        let spread = spread.with_node_inclusion(once_in(2, rng), once_in(2, rng));
        let spread = spread.with_min_domains(rng.below(4) as usize);
        pod = pod.with_spread(spread.with_required(once_in(2, rng)));
    } else if once_in(2, rng) {
        pod = pod.with_peers(random_selector(rng));
    }
    pod
}

/// Adds the initial storage classes, volumes and claims.
fn add_storage(cluster: &mut Snapshot) {
    let waits = StorageClass::new("made", Some("disks".into()));
    cluster.set_storage_class("made", Some(waits));
    cluster.set_storage_class("local", Some(StorageClass::new("local", None)));
    for (i, zone) in ["a", "b"].iter().enumerate() {
        let volume = Volume::new(format!("v{i}"), 10).with_class("local");
        let volume = volume.with_access(AccessMode::OneNode);
        let volume = volume.with_nodes(NodeSelector::label(ZONE, *zone));
        cluster.set_volume(format!("v{i}"), Some(volume));
    }
    for namespace in ["x", "y"] {
        for (name, class, access) in [
            ("c0", "made", AccessMode::OneNode),
            ("c1", "local", AccessMode::OneNode),
            ("c2", "made", AccessMode::OnePod),
        ] {
            let claim = Claim::new(namespace, name).with_class(class).with_size(5);
            let claim = claim.with_access(access);
            cluster.set_claim(namespace, name, Some(claim));
        }
    }
}

impl TestCluster {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let mut test_cluster = Self {
            cluster: Snapshot::default(),
            nodes: BTreeMap::new(),
            pods: BTreeMap::new(),
            provisions: BTreeMap::new(),
            nominated: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            budgets: BTreeMap::new(),
            templates: (0..2 + rng.below(4))
                .map(|_| random_template(rng))
                .collect(),
            pods_created: 0,
            // Small clusters fill up. Large ones exercise the code for full bitset words and for
            // many domains.
            max_nodes: if once_in(25, rng) { 99 } else { 8 },
        };
        add_storage(&mut test_cluster.cluster);
        // Allocate unused IDs, so that the nodes span more than one bitset word.
        for n in 0..*choose(&[0, 0, 40, 61], rng) {
            test_cluster.cluster.slot(&format!("absent{n}"));
        }
        for _ in 0..rng.below(test_cluster.max_nodes) {
            test_cluster.set_node(rng);
        }
        test_cluster
    }

    /// Returns a new pod from a random template.
    pub(crate) fn pod(&mut self, rng: &mut Rng) -> Arc<PodInfo> {
        self.pods_created += 1;
        let mut pod = choose(&self.templates, rng).clone();
        pod.name = format!("p{}", self.pods_created).into();
        pod.uid = PodUid(pod.name.clone());
        pod.started = Some(WallTime(self.pods_created % 7));
        Arc::new(pod)
    }

    fn set_node(&mut self, rng: &mut Rng) {
        let name = format!("n{}", rng.below(self.max_nodes));
        let node = node(&name, rng);
        self.cluster.set_node(node.clone());
        self.nodes.insert(name, node);
    }

    /// Builds an equal snapshot from the model.
    pub(crate) fn rebuild(&self) -> Snapshot {
        let mut cluster = Snapshot::default();
        add_storage(&mut cluster);
        for node in self.nodes.values() {
            cluster.set_node(node.clone());
        }
        for (name, labels) in &self.namespaces {
            cluster.set_namespace(*name, Some(labels.clone()));
        }
        for (name, budget) in &self.budgets {
            cluster.set_budget(*name, Some(budget.clone()));
        }
        for (pod, node) in self.pods.values() {
            let node = cluster.slot(node);
            cluster.place(pod, node);
        }
        for (pod, provisions) in &self.provisions {
            cluster.provision(pod, provisions.clone());
        }
        for (pod, node) in self.nominated.values() {
            let node = cluster.slot(node);
            cluster.nominate(pod, Some(node));
        }
        cluster
    }

    pub(crate) fn apply_decision(
        &mut self,
        scheduler: &mut Framework,
        pod: &Arc<PodInfo>,
        decision: Decision,
    ) {
        match decision {
            Decision::Bind(node) => {
                scheduler.reserve(pod, node, &mut self.cluster);
                let provisions = self.cluster.storage().provisions(&pod.uid);
                let provisions: Vec<_> = provisions.cloned().collect();
                if !provisions.is_empty() {
                    self.provisions.insert(pod.uid.clone(), provisions);
                }
                let name = self.cluster.name(node).to_owned();
                self.pods.insert(pod.uid.clone(), (pod.clone(), name));
            }
            Decision::Preempt { node, victims, .. } => {
                for victim in victims {
                    self.remove(scheduler, &victim);
                }
                self.cluster.nominate(pod, Some(node));
                let name = self.cluster.name(node).to_owned();
                self.nominated.insert(pod.uid.clone(), (pod.clone(), name));
            }
            _ => {}
        }
    }

    fn remove(&mut self, scheduler: &mut Framework, pod: &PodUid) {
        if let Some((_, node)) = self.pods.remove(pod) {
            let node = self.cluster.slot(&node);
            scheduler.release(pod, node, &mut self.cluster);
            self.provisions.remove(pod);
        }
    }

    /// Applies a random cluster event.
    pub(crate) fn event(&mut self, scheduler: &mut Framework, rng: &mut Rng) {
        let any = |pods: &BTreeMap<PodUid, _>, rng: &mut Rng| {
            let nth = rng.below(pods.len().max(1) as u64) as usize;
            pods.keys().nth(nth).cloned()
        };
        match rng.below(20) {
            0..4 => {
                if let Some(pod) = any(&self.pods, rng) {
                    self.remove(scheduler, &pod);
                }
            }
            4 => {
                // The pod starts terminating, which affects other pods immediately.
                if let Some(uid) = any(&self.pods, rng) {
                    let (old, node) = self.pods[&uid].clone();
                    let ending = Arc::new((*old).clone().with_terminating(true));
                    let id = self.cluster.slot(&node);
                    self.cluster.remove_pod(&uid, id);
                    let id = self.cluster.slot(&node);
                    self.cluster.place(&ending, id);
                    self.pods.insert(uid, (ending, node));
                }
            }
            5..8 => self.set_node(rng),
            8 => {
                let nth = rng.below(self.nodes.len().max(1) as u64) as usize;
                if let Some(name) = self.nodes.keys().nth(nth).cloned() {
                    self.nodes.remove(&name);
                    self.cluster.remove_node(&name);
                }
            }
            9 => {
                let name = *choose(&["x", "y"], rng);
                let labels = LabelMap::from([("team", *choose(&["red", "blue"], rng))]);
                self.cluster.set_namespace(name, Some(labels.clone()));
                self.namespaces.insert(name, labels);
            }
            10 => {
                let name = *choose(&["one", "two"], rng);
                let budget = DisruptionBudget::new("x", random_selector(rng), rng.below(2) as i64);
                self.cluster.set_budget(name, Some(budget.clone()));
                self.budgets.insert(name, budget);
            }
            11 | 12 => {
                if let Some(uid) = any(&self.nominated, rng)
                    && let Some((pod, _)) = self.nominated.remove(&uid)
                {
                    self.cluster.nominate(&pod, None);
                }
            }
            _ => {}
        }
    }
}

/// Returns the contents of a snapshot, keyed by node name rather than ID.
pub(crate) fn dump(cluster: &Snapshot) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let name = |node: NodeId| cluster.name(node).to_owned();
    let names = |nodes: &mut dyn Iterator<Item = NodeId>| {
        let mut names: Vec<_> = nodes.map(name).collect();
        names.sort();
        names
    };
    let (sets, set_of) = cluster.taints();
    let sets: Vec<_> = sets.collect();
    let (cpu, memory) = cluster.floors();
    for node in cluster.nodes().iter() {
        let i = node.index();
        let mut pods: Vec<_> = cluster.pods(node).iter().map(|p| p.uid.clone()).collect();
        pods.sort();
        let amounts = [
            cluster.cpu(),
            cluster.memory(),
            cluster.ephemeral_storage(),
            cluster.pod_counts(),
        ];
        let amounts = amounts.map(|a| (a.allocatable[i], a.requested[i]));
        let gpus = cluster.other("example.com/gpu");
        let gpus = gpus.map_or((0, 0), |a| (a.allocatable[i], a.requested[i]));
        let disks = cluster.attach_limits("disks");
        let disks = disks.map_or(i64::MAX, |limits| limits[i]);
        let more = (
            sets[set_of[i] as usize],
            cluster.unschedulable().contains(node),
            cluster.nodes_with_pod_affinity().contains(node),
            cluster.info(node),
        );
        let text = format!(
            "{pods:?} {amounts:?} {gpus:?} {disks} {} {} {more:?}",
            cpu[i], memory[i]
        );
        all.insert(name(node), text);
    }
    for key in [HOSTNAME, ZONE, "rack"] {
        for (value, nodes) in cluster.labels().values(key) {
            let nodes = names(&mut nodes.iter().copied());
            all.insert(format!("{key}={value}"), format!("{nodes:?}"));
        }
    }
    let port = HostPort::new(Protocol::Tcp, 80);
    let taken = names(&mut cluster.port_taken(&port));
    all.insert("port 80".into(), format!("{taken:?}"));
    let with_image = cluster.image("large:1").map_or(&[][..], |(_, nodes)| nodes);
    let with_image = names(&mut with_image.iter().copied());
    all.insert("image".into(), format!("{with_image:?}"));
    for namespace in ["x".into(), "y".into()] {
        for claim in ["c0".into(), "c1".into(), "c2".into()] {
            let users = cluster.storage().users(&namespace, &claim);
            let users = names(&mut users.iter().copied());
            all.insert(format!("{namespace}/{claim}"), format!("{users:?}"));
        }
    }
    let free: Vec<_> = cluster.storage().free("local").map(|v| &v.name).collect();
    all.insert("free".into(), format!("{free:?}"));
    all
}
