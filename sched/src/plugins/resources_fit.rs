//! Source: `pkg/scheduler/framework/plugins/noderesources/fit.go`.

use super::resource_usage::{
    BATCH_NODES, GatherBuffer, ResourceUsage, amount_of, device_columns, float, floor, percent,
    usages,
};
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, Reason, Rejection, Remedy, Resolution,
    ResourceColumns, Resources, Scope, ScorePlugin, Snapshot, framework::add,
};
use std::{collections::BTreeSet, sync::Arc};

/// A plugin that rejects nodes with insufficient resources and scores nodes by their utilization.
///
/// If a device class provides an extended resource, the nodes that have none of it are left to
/// [`DynamicResources`](super::DynamicResources), and are scored by their devices.
///
/// ```
/// use luthier_sched::{plugins::*, *};
///
/// let mut cluster = Snapshot::default();
/// let [small, _] = [("small", 1_000), ("large", 8_000)].map(|(name, cpu)| {
///     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(cpu, 0)))
/// });
/// let bin_packing = NodeResourcesFit::new(ScoringStrategy::MostAllocated, [("cpu".into(), 1)]);
/// // A score only ranks nodes. The filter rejects those that are full.
/// let mut scheduler = Framework::default()
///     .filter(NodeResourcesFit::default())
///     .score(bin_packing, 1);
/// let pod = PodInfo::new("web").with_requests(Resources::new(500, 0));
/// assert_eq!(scheduler.schedule(&[pod.into()], &cluster), Decision::Bind(small));
/// ```
#[derive(Debug)]
pub struct NodeResourcesFit {
    strategy: ScoringStrategy,
    weights: Vec<(Arc<str>, i64)>,
    ignored: BTreeSet<Arc<str>>,
    /// The resources of filtered pods that a device class provides. Hints get no snapshot.
    provided: BTreeSet<Arc<str>>,
}

/// The scoring strategy of [`NodeResourcesFit`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScoringStrategy {
    /// Prefers the emptiest nodes, which spreads pods.
    LeastAllocated,
    /// Prefers the fullest nodes, which keeps other nodes free (bin packing).
    MostAllocated,
    /// Scores by a piecewise linear function through these `(utilization, score)` points.
    ///
    /// Utilization is a percentage that includes the pod, and must increase from point to point.
    /// Scores are in `0..=100`. The function is constant before the first point and after the last.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// Evaluates the piecewise linear function `shape` at `x`.
fn interpolate(shape: &[(i64, i64)], x: i64) -> i64 {
    let Some(next) = shape.iter().position(|(at, _)| x <= *at) else {
        return shape.last().map_or(0, |(_, y)| *y);
    };
    let (x2, y2) = shape[next];
    match next.checked_sub(1).map(|before| shape[before]) {
        Some((x1, y1)) => y1 + (y2 - y1) * (x - x1) / (x2 - x1),
        None => y2,
    }
}

const NAME: &str = "NodeResourcesFit";
const INSUFFICIENT_CPU: &str = "Insufficient cpu";
const INSUFFICIENT_MEMORY: &str = "Insufficient memory";
const INSUFFICIENT_STORAGE: &str = "Insufficient ephemeral-storage";
const TOO_MANY_PODS: &str = "Too many pods";

impl Default for NodeResourcesFit {
    /// Uses [`ScoringStrategy::LeastAllocated`], with equal weights for CPU and memory.
    fn default() -> Self {
        let weights = [("cpu".into(), 1), ("memory".into(), 1)];
        Self::new(ScoringStrategy::LeastAllocated, weights)
    }
}

impl NodeResourcesFit {
    /// Creates a plugin that scores the given resources with the given weights. Names are those of
    /// Kubernetes, such as `cpu`, `memory` and `ephemeral-storage`.
    pub fn new(
        strategy: ScoringStrategy,
        weights: impl IntoIterator<Item = (Arc<str>, i64)>,
    ) -> Self {
        Self {
            strategy,
            weights: weights.into_iter().collect(),
            ignored: BTreeSet::new(),
            provided: BTreeSet::new(),
        }
    }

    /// Excludes extended resources from the filter because another component accounts for them.
    /// Each name is a resource (`ignoredResources`) or the group before its slash
    /// (`ignoredResourceGroups`).
    pub fn with_ignored(mut self, names: impl IntoIterator<Item = Arc<str>>) -> Self {
        self.ignored.extend(names);
        self
    }

    fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map(|(group, _)| group);
        // Only extended resources have a group.
        group.is_some_and(|g| self.ignored.contains(resource) || self.ignored.contains(g))
    }

    /// Returns whether a device class provides a resource, and records that for the hints.
    fn note_provided(&mut self, resource: &Arc<str>, cluster: &Snapshot) -> bool {
        let is_provided = |name: &Arc<str>| cluster.devices().class_providing(name).is_some();
        if !is_provided(resource) {
            return false;
        }
        if self.provided.insert(resource.clone()) {
            self.provided.retain(is_provided);
        }
        true
    }
}

/// Returns whether a node's devices decide on a resource, instead of its allocatable amount.
fn is_left_to_devices(resource: &str, cluster: &Snapshot, node: NodeId) -> bool {
    cluster.devices().class_providing(resource).is_some() && cluster.lacks(resource, node)
}

/// Removes from `left` the `nodes` with less than `wanted` free. The rejection is unresolvable for
/// nodes that would have too little even when empty.
fn reject_insufficient(
    column: &ResourceColumns,
    wanted: i64,
    nodes: &NodeSet,
    text: &Reason,
    left: &mut NodeSet,
    why: &mut Rejection,
) {
    let columns = (&column.allocatable[..], &column.requested[..]);
    // Negative if `free < wanted`. The difference overflows only if `free` itself is negative.
    let margin = |free: i64| free | free.wrapping_sub(wanted);
    let mut insufficient =
        nodes.where_negative(columns, |allocatable, used| margin(allocatable - used));
    if insufficient.is_empty() {
        return;
    }
    left.subtract(&insufficient);
    // Preemption cannot resolve a request that exceeds the allocatable amount. It can resolve "Too
    // many pods".
    let unresolvable = match &*text.text {
        TOO_MANY_PODS => NodeSet::default(),
        _ => insufficient.where_negative(columns, |allocatable, _| margin(allocatable)),
    };
    insufficient.subtract(&unresolvable);
    why.refuse(NAME, text, &insufficient);
    let unresolvable_reason = Reason {
        cure: Resolution::None,
        ..text.clone()
    };
    why.refuse(NAME, &unresolvable_reason, &unresolvable);
}

impl FilterPlugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let asked = &pod.requests;
        let all = nodes.clone();
        for (column, wanted, text) in [
            (cluster.pod_counts(), 1, TOO_MANY_PODS),
            (cluster.cpu(), asked.cpu, INSUFFICIENT_CPU),
            (cluster.memory(), asked.memory, INSUFFICIENT_MEMORY),
            (
                cluster.ephemeral_storage(),
                asked.ephemeral_storage,
                INSUFFICIENT_STORAGE,
            ),
        ] {
            if wanted > 0 {
                let reason = Reason::fixed(text, Resolution::Preemption);
                reject_insufficient(column, wanted, &all, &reason, nodes, why);
            }
        }
        for (name, wanted) in &asked.others {
            if *wanted <= 0 || self.ignores(name) {
                continue;
            }
            let reason = |cure| Reason {
                text: format!("Insufficient {name}").into(),
                cure,
            };
            let is_provided = self.note_provided(name, cluster);
            match cluster.other(name) {
                Some(column) => {
                    let columns = (&column.allocatable[..], &column.requested[..]);
                    let having = is_provided.then(|| all.where_negative(columns, |own, _| -own));
                    let checked = having.as_ref().unwrap_or(&all);
                    let reason = reason(Resolution::Preemption);
                    reject_insufficient(column, *wanted, checked, &reason, nodes, why);
                }
                None if is_provided => {}
                None => {
                    why.refuse(NAME, &reason(Resolution::None), &all);
                    nodes.clear();
                }
            }
        }
    }

    fn fits_without(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        node: NodeId,
        removed: &[Arc<PodInfo>],
    ) -> Option<bool> {
        let i = node.index();
        let fits = |column: &ResourceColumns, wanted: i64, freed: fn(&PodInfo) -> i64| {
            let freed: i64 = removed.iter().map(|p| freed(p)).sum();
            wanted <= 0 || wanted <= column.allocatable[i] - column.requested[i] + freed
        };
        let asked = &pod.requests;
        let storage = cluster.ephemeral_storage();
        let others = asked.others.iter().all(|(name, wanted)| {
            let freed = |p: &Arc<PodInfo>| p.requests.others.get(name).copied();
            let freed: i64 = removed.iter().filter_map(freed).sum();
            let left =
                |column: &ResourceColumns| column.allocatable[i] - column.requested[i] + freed;
            *wanted <= 0
                || self.ignores(name)
                || cluster
                    .other(name)
                    .is_some_and(|column| *wanted <= left(column))
                || is_left_to_devices(name, cluster, node)
        });
        Some(
            others
                && fits(cluster.pod_counts(), 1, |_| 1)
                && fits(cluster.cpu(), asked.cpu, |p| p.requests.cpu)
                && fits(cluster.memory(), asked.memory, |p| p.requests.memory)
                && fits(storage, asked.ephemeral_storage, |p| {
                    p.requests.ephemeral_storage
                }),
        )
    }

    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        let insufficient = |(resource, asked): (&str, i64)| {
            let amounts = match resource {
                "cpu" => Some(cluster.cpu()),
                "memory" => Some(cluster.memory()),
                "ephemeral-storage" => Some(cluster.ephemeral_storage()),
                "pods" => Some(cluster.pod_counts()),
                other => cluster.other(other),
            };
            let of = |column: fn(&ResourceColumns) -> &Vec<i64>| {
                amounts.map_or(0, |a| column(a)[node.index()])
            };
            let capacity = of(|a| &a.allocatable);
            let free = (capacity - of(|a| &a.requested)).max(0);
            let is_exempt = self.ignores(resource) || is_left_to_devices(resource, cluster, node);
            (asked > free && !is_exempt).then(|| Remedy::Room {
                resource: resource.into(),
                asked,
                free,
                capacity,
            })
        };
        wanted(pod)
            .chain([("pods", 1)])
            .filter_map(insufficient)
            .collect()
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let needs_devices = |allocatable: &Resources, name: &str| {
            self.provided.contains(name) && amount_of(allocatable, name) <= 0
        };
        let fits = |node: &NodeInfo| {
            let allocatable = &node.allocatable;
            allocatable.pods > 0
                && wanted(pod).all(|(name, amount)| {
                    amount <= amount_of(allocatable, name) || needs_devices(allocatable, name)
                })
        };
        // Whether `more` exceeds `less` in any resource that the pod requests.
        let grew = |less: &Resources, more: &Resources| {
            wanted(pod).any(|(name, _)| amount_of(more, name) > amount_of(less, name))
        };
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(node) => fits(node),
            Event::NodeChanged { old, new } => {
                let (old, more) = (&old.allocatable, &new.allocatable);
                let lost_plugin = |name| needs_devices(more, name) && !needs_devices(old, name);
                fits(new)
                    && (more.pods > old.pods
                        || grew(old, more)
                        || wanted(pod).any(|(name, _)| lost_plugin(name)))
            }
            Event::ExtendedResourceProvided(name) => amount_of(&pod.requests, name) > 0,
            Event::PodRemoved(_) => true,
            Event::PodResized { old, new } => grew(&new.requests, &old.requests),
            Event::Changed { old } => requests_decreased(&old.requests, &pod.requests),
            _ => false,
        }
    }
}

fn requests_decreased(old: &Resources, new: &Resources) -> bool {
    let names = ["cpu", "memory", "ephemeral-storage"].into_iter();
    let mut names = names.chain(old.others.keys().map(|n| &**n));
    names.any(|name| amount_of(new, name) < amount_of(old, name))
}

/// Returns the pod's non-zero requests.
fn wanted(pod: &PodInfo) -> impl Iterator<Item = (&str, i64)> {
    let r = &pod.requests;
    let named = [
        ("cpu", r.cpu),
        ("memory", r.memory),
        ("ephemeral-storage", r.ephemeral_storage),
    ];
    let others = r.others.iter().map(|(name, amount)| (&**name, *amount));
    named
        .into_iter()
        .chain(others)
        .filter(|(_, amount)| *amount > 0)
}

impl ScorePlugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn stands_alone(&self) -> bool {
        true
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let devices = device_columns(pod, cluster, &self.weights, nodes);
        let usages = usages(pod, cluster, &devices, &self.weights, true);
        if self.strategy != ScoringStrategy::LeastAllocated {
            return self.score_each(&usages, nodes, out);
        }
        let mut gather = GatherBuffer::new();
        for (nodes, out) in nodes.chunks(BATCH_NODES).zip(out.chunks_mut(BATCH_NODES)) {
            if !least_allocated(&usages, &mut gather, nodes, out) {
                self.score_each(&usages, nodes, out);
            }
        }
    }
}

/// Scores a batch of nodes in loops that the compiler vectorises. Returns `false` if their amounts
/// are out of range for that.
fn least_allocated(
    usages: &[ResourceUsage<'_>],
    gather: &mut GatherBuffer,
    nodes: &[NodeId],
    out: &mut [i64],
) -> bool {
    for usage in usages {
        let Some((allocatable, used)) = gather.columns(usage, nodes) else {
            return false;
        };
        let wanted = usage.wanted as f64;
        let score = allocatable.iter().zip(used).map(|(allocatable, used)| {
            let free = (float(*allocatable) - float(*used) - wanted).max(0.0);
            floor(free * 100.0 / float(*allocatable))
        });
        add(out, score, usage.weight);
    }
    match usages.iter().map(|s| s.weight).sum::<i64>() {
        0 | 1 => {}
        2 => out.iter_mut().for_each(|score| *score >>= 1),
        weights => out.iter_mut().for_each(|score| *score /= weights),
    }
    true
}

impl NodeResourcesFit {
    /// Scores one node at a time. Supports every strategy, and nodes that lack a resource.
    fn score_each(&self, usages: &[ResourceUsage<'_>], nodes: &[NodeId], out: &mut [i64]) {
        for (out, node) in out.iter_mut().zip(nodes) {
            let (mut score, mut weights) = (0, 0);
            for s in usages {
                let allocatable = s.allocatable[node.index()];
                if allocatable == 0 {
                    continue;
                }
                let used = (s.requested[node.index()] + s.wanted).min(allocatable);
                let resource_score = match &self.strategy {
                    ScoringStrategy::LeastAllocated => percent(allocatable - used, allocatable),
                    ScoringStrategy::MostAllocated => percent(used, allocatable),
                    ScoringStrategy::RequestedToCapacityRatio(line) => {
                        match interpolate(line, percent(used, allocatable)) {
                            value if value > 0 => value,
                            _ => continue, // A resource that scores 0 adds no weight.
                        }
                    }
                };
                score += s.weight * resource_score;
                weights += s.weight;
            }
            *out = match (&self.strategy, weights) {
                (_, 0) => 0,
                (ScoringStrategy::RequestedToCapacityRatio(_), _) => {
                    (score as f64 / weights as f64).round() as i64
                }
                _ => score / weights,
            };
        }
    }
}
