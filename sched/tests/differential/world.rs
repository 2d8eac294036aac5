//! A cluster that things happen to, and a plain list of what is in it.

use luthier_env::{Rng, Wall};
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
pub(crate) struct World {
    /// The one that lives through everything.
    pub(crate) cluster: Snapshot,
    nodes: BTreeMap<String, NodeInfo>,
    pods: BTreeMap<PodUid, (Arc<PodInfo>, String)>,
    provisions: BTreeMap<PodUid, Vec<ClaimBinding>>,
    waiting: BTreeMap<PodUid, (Arc<PodInfo>, String)>,
    namespaces: BTreeMap<&'static str, LabelMap>,
    budgets: BTreeMap<&'static str, DisruptionBudget>,
    /// Pods come in a few kinds, as those of workloads do.
    kinds: Vec<PodInfo>,
    made: u64,
    /// How many names there are for nodes.
    names: u64,
}

fn one<'a, T>(of: &'a [T], chance: &mut Rng) -> &'a T {
    &of[chance.below(of.len() as u64) as usize]
}

/// Happens once in so many times.
fn once_in(n: u64, chance: &mut Rng) -> bool {
    chance.below(n) == 0
}

fn label(chance: &mut Rng) -> PodSelector {
    match chance.below(5) {
        0 => PodSelector::default(),
        1 => PodSelector::new([Requirement::new("app", Operator::Exists, [""; 0])]),
        _ => PodSelector::label("app", *one(&["a", "b", "c"], chance)),
    }
}

fn term(chance: &mut Rng) -> AffinityTerm {
    let topology = *one(&[HOSTNAME, ZONE, "rack"], chance);
    let mut term = AffinityTerm::new(topology, *one(&["x", "y"], chance), label(chance));
    if once_in(4, chance) {
        term.namespace_labels = Some(PodSelector::label("team", *one(&["red", "blue"], chance)));
    }
    term
}

fn node(name: &str, chance: &mut Rng) -> NodeInfo {
    let size = *one(&[1_000, 2_000, 4_000], chance);
    let room = Resources::new(size, 4 << 30).with_pods(2 + chance.below(8) as i64);
    let mut node = NodeInfo::new(name).with_allocatable(match chance.below(3) {
        0 => room.with("example.com/gpu", 2),
        _ => room,
    });
    node = node.with_label(HOSTNAME, name);
    if !once_in(6, chance) {
        node = node.with_label(ZONE, *one(&["a", "b", "c"], chance));
    }
    if once_in(2, chance) {
        node = node.with_label("rack", *one(&["1", "2"], chance));
    }
    if once_in(4, chance) {
        let effect = *one(
            &[TaintEffect::NoSchedule, TaintEffect::PreferNoSchedule],
            chance,
        );
        node = node.with_taint(Taint::new("dedicated", "x", effect));
    }
    if once_in(3, chance) {
        node = node.with_image("large:1", 700 << 20);
    }
    if once_in(3, chance) {
        node = node.with_attach_limit("disks", 1 + chance.below(2) as i64);
    }
    if once_in(3, chance) {
        node = node.with_feature("Magic");
    }
    node.with_unschedulable(once_in(10, chance))
}

fn kind(chance: &mut Rng) -> PodInfo {
    let cpu = *one(&[0, 100, 500, 1_000], chance);
    let mut pod = PodInfo::new("")
        .with_namespace(*one(&["x", "y"], chance))
        .with_requests(Resources::new(cpu, *one(&[0, 1 << 28, 1 << 30], chance)))
        .with_priority(*one(&[0, 0, 0, 5, 10], chance));
    if !once_in(5, chance) {
        pod = pod.with_label("app", *one(&["a", "b", "c"], chance));
    }
    match chance.below(12) {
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
        9 => pod = pod.with_volume(PodVolume::Claim((*one(&["c0", "c1", "c2"], chance)).into())),
        _ => {}
    }
    match chance.below(8) {
        0 => pod = pod.with_affinity(term(chance)),
        1 | 2 => pod = pod.with_anti_affinity(term(chance)),
        3 => {
            pod = pod.with_preferred_affinity(WeightedAffinityTerm::new(
                chance.below(9) as i64 - 4,
                term(chance),
            ));
        }
        _ => {}
    }
    if once_in(3, chance) {
        let spread = SpreadConstraint::new(
            1 + chance.below(2) as i64,
            *one(&[HOSTNAME, ZONE], chance),
            label(chance),
        );
        let spread = spread.with_node_inclusion(once_in(2, chance), once_in(2, chance));
        let spread = spread.with_min_domains(chance.below(4) as usize);
        pod = pod.with_spread(spread.with_required(once_in(2, chance)));
    } else if once_in(2, chance) {
        pod = pod.with_peers(label(chance));
    }
    pod
}

/// Storage that is there from the start.
fn store(cluster: &mut Snapshot) {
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

impl World {
    pub(crate) fn new(chance: &mut Rng) -> Self {
        let mut world = Self {
            cluster: Snapshot::default(),
            nodes: BTreeMap::new(),
            pods: BTreeMap::new(),
            provisions: BTreeMap::new(),
            waiting: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            budgets: BTreeMap::new(),
            kinds: (0..2 + chance.below(4)).map(|_| kind(chance)).collect(),
            made: 0,
            // Small clusters fill up; large ones take the paths for whole words of a set and for many domains
            names: if once_in(25, chance) { 99 } else { 8 },
        };
        store(&mut world.cluster);
        // Empty slots, so that the nodes lie in more than one word
        for n in 0..*one(&[0, 0, 40, 61], chance) {
            world.cluster.slot(&format!("absent{n}"));
        }
        for _ in 0..chance.below(world.names) {
            world.set_node(chance);
        }
        world
    }

    /// Another pod of one of the kinds.
    pub(crate) fn pod(&mut self, chance: &mut Rng) -> Arc<PodInfo> {
        self.made += 1;
        let mut pod = one(&self.kinds, chance).clone();
        pod.name = format!("p{}", self.made).into();
        pod.uid = PodUid(pod.name.clone());
        pod.started = Some(Wall(self.made % 7));
        Arc::new(pod)
    }

    fn set_node(&mut self, chance: &mut Rng) {
        let name = format!("n{}", chance.below(self.names));
        let node = node(&name, chance);
        self.cluster.set_node(node.clone());
        self.nodes.insert(name, node);
    }

    /// The same cluster, from nothing but the lists.
    pub(crate) fn built_anew(&self) -> Snapshot {
        let mut cluster = Snapshot::default();
        store(&mut cluster);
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
        for (pod, node) in self.waiting.values() {
            let node = cluster.slot(node);
            cluster.nominate(pod, Some(node));
        }
        cluster
    }

    pub(crate) fn carry_out(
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
                self.waiting.insert(pod.uid.clone(), (pod.clone(), name));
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

    /// Something happens.
    pub(crate) fn event(&mut self, scheduler: &mut Framework, chance: &mut Rng) {
        let any = |pods: &BTreeMap<PodUid, _>, chance: &mut Rng| {
            let nth = chance.below(pods.len().max(1) as u64) as usize;
            pods.keys().nth(nth).cloned()
        };
        match chance.below(20) {
            0..4 => {
                if let Some(pod) = any(&self.pods, chance) {
                    self.remove(scheduler, &pod);
                }
            }
            4 => {
                // It is asked to end, which others see at once
                if let Some(uid) = any(&self.pods, chance) {
                    let (old, node) = self.pods[&uid].clone();
                    let ending = Arc::new((*old).clone().with_terminating(true));
                    let id = self.cluster.slot(&node);
                    self.cluster.remove_pod(&uid, id);
                    let id = self.cluster.slot(&node);
                    self.cluster.place(&ending, id);
                    self.pods.insert(uid, (ending, node));
                }
            }
            5..8 => self.set_node(chance),
            8 => {
                let nth = chance.below(self.nodes.len().max(1) as u64) as usize;
                if let Some(name) = self.nodes.keys().nth(nth).cloned() {
                    self.nodes.remove(&name);
                    self.cluster.remove_node(&name);
                }
            }
            9 => {
                let name = *one(&["x", "y"], chance);
                let labels = LabelMap::from([("team", *one(&["red", "blue"], chance))]);
                self.cluster.set_namespace(name, Some(labels.clone()));
                self.namespaces.insert(name, labels);
            }
            10 => {
                let name = *one(&["one", "two"], chance);
                let budget = DisruptionBudget::new("x", label(chance), chance.below(2) as i64);
                self.cluster.set_budget(name, Some(budget.clone()));
                self.budgets.insert(name, budget);
            }
            11 | 12 => {
                if let Some(uid) = any(&self.waiting, chance)
                    && let Some((pod, _)) = self.waiting.remove(&uid)
                {
                    self.cluster.nominate(&pod, None);
                }
            }
            _ => {}
        }
    }
}

/// All that a snapshot says, by the names of nodes and not by their numbers.
pub(crate) fn said(cluster: &Snapshot) -> BTreeMap<String, String> {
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
    let having = cluster.image("large:1").map_or(&[][..], |(_, nodes)| nodes);
    let having = names(&mut having.iter().copied());
    all.insert("image".into(), format!("{having:?}"));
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
