use super::shares::{BATCH, Gather, Share, amount_of, float, floor, percent, shares};
use crate::{
    Event, FilterPlugin, NodeId, NodeInfo, NodeSet, PodInfo, Reason, Rejection, Remedy, Resolution,
    ResourceColumns, Resources, Scope, ScorePlugin, Snapshot, framework::add,
};
use std::{collections::BTreeSet, sync::Arc};

/// Keeps pods off nodes without room for them, and prefers nodes by how full they are.
#[derive(Debug)]
pub struct NodeResourcesFit {
    strategy: ScoringStrategy,
    weights: Vec<(Arc<str>, i64)>,
    ignored: BTreeSet<Arc<str>>,
}

/// Which nodes [`NodeResourcesFit`] prefers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScoringStrategy {
    /// The emptiest: pods spread.
    LeastAllocated,
    /// The fullest: whole nodes stay free.
    MostAllocated,
    /// By a line through these points: the percentage that is used once the pod is there, and what that is worth from 0 to 100. Percentages rise
    /// from point to point; before the first and after the last the line is level.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// The height of the line through `points` at `x`.
fn height(points: &[(i64, i64)], x: i64) -> i64 {
    let Some(next) = points.iter().position(|(at, _)| x <= *at) else {
        return points.last().map_or(0, |(_, y)| *y);
    };
    let (x2, y2) = points[next];
    match next.checked_sub(1).map(|before| points[before]) {
        Some((x1, y1)) => y1 + (y2 - y1) * (x - x1) / (x2 - x1),
        None => y2,
    }
}

const NAME: &str = "NodeResourcesFit";
const CPU: &str = "Insufficient cpu";
const MEMORY: &str = "Insufficient memory";
const STORAGE: &str = "Insufficient ephemeral-storage";
const PODS: &str = "Too many pods";

impl Default for NodeResourcesFit {
    /// [`ScoringStrategy::LeastAllocated`] over cpu and memory alike.
    fn default() -> Self {
        let weights = [("cpu".into(), 1), ("memory".into(), 1)];
        Self::new(ScoringStrategy::LeastAllocated, weights)
    }
}

impl NodeResourcesFit {
    /// Scores by the given resources, each as often as its weight says. Names are those of Kubernetes: `cpu`, `memory`, `ephemeral-storage`, others.
    pub fn new(
        strategy: ScoringStrategy,
        weights: impl IntoIterator<Item = (Arc<str>, i64)>,
    ) -> Self {
        Self {
            strategy,
            weights: weights.into_iter().collect(),
            ignored: BTreeSet::new(),
        }
    }

    /// Leaves out devices when it looks for room, by their names or by the group before the slash: somebody else counts them.
    pub fn with_ignored(mut self, names: impl IntoIterator<Item = Arc<str>>) -> Self {
        self.ignored.extend(names);
        self
    }

    fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map(|(group, _)| group);
        // Only devices have a group
        group.is_some_and(|g| self.ignored.contains(resource) || self.ignored.contains(g))
    }
}

/// Takes nodes without `wanted` left out of `left`, and tells which had too little even when empty.
fn check(
    has: &ResourceColumns,
    wanted: i64,
    nodes: &NodeSet,
    text: &Reason,
    left: &mut NodeSet,
    why: &mut Rejection,
) {
    let columns = (&has.allocatable[..], &has.requested[..]);
    // Negative when `free < wanted`: the difference overflows only if `free` is negative itself
    let margin = |free: i64| free | free.wrapping_sub(wanted);
    let mut short = nodes.where_negative(columns, |has, used| margin(has - used));
    if short.is_empty() {
        return;
    }
    left.subtract(&short);
    // Asking for more than a node has at all is past cure; a full house is not
    let hopeless = match &*text.text {
        PODS => NodeSet::default(),
        _ => short.where_negative(columns, |has, _| margin(has)),
    };
    short.subtract(&hopeless);
    why.refuse(NAME, text, &short);
    let never = Reason {
        cure: Resolution::None,
        ..text.clone()
    };
    why.refuse(NAME, &never, &hopeless);
}

impl FilterPlugin for NodeResourcesFit {
    fn name(&self) -> &'static str {
        NAME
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
        for (has, wanted, text) in [
            (cluster.pod_counts(), 1, PODS),
            (cluster.cpu(), asked.cpu, CPU),
            (cluster.memory(), asked.memory, MEMORY),
            (
                cluster.ephemeral_storage(),
                asked.ephemeral_storage,
                STORAGE,
            ),
        ] {
            if wanted > 0 {
                let reason = Reason::fixed(text, Resolution::Preemption);
                check(has, wanted, &all, &reason, nodes, why);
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
            match cluster.other(name) {
                Some(has) => check(
                    has,
                    *wanted,
                    &all,
                    &reason(Resolution::Preemption),
                    nodes,
                    why,
                ),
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
        gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        let i = node.index();
        let room = |has: &ResourceColumns, wanted: i64, freed: fn(&PodInfo) -> i64| {
            let freed: i64 = gone.iter().map(|p| freed(p)).sum();
            wanted <= 0 || wanted <= has.allocatable[i] - has.requested[i] + freed
        };
        let asked = &pod.requests;
        let storage = cluster.ephemeral_storage();
        let others = asked.others.iter().all(|(name, wanted)| {
            let freed = |p: &Arc<PodInfo>| p.requests.others.get(name).copied();
            let freed: i64 = gone.iter().filter_map(freed).sum();
            let left = |has: &ResourceColumns| has.allocatable[i] - has.requested[i] + freed;
            *wanted <= 0
                || self.ignores(name)
                || cluster.other(name).is_some_and(|has| *wanted <= left(has))
        });
        Some(
            others
                && room(cluster.pod_counts(), 1, |_| 1)
                && room(cluster.cpu(), asked.cpu, |p| p.requests.cpu)
                && room(cluster.memory(), asked.memory, |p| p.requests.memory)
                && room(storage, asked.ephemeral_storage, |p| {
                    p.requests.ephemeral_storage
                }),
        )
    }

    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        let short = |(resource, asked): (&str, i64)| {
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
            (asked > free && !self.ignores(resource)).then(|| Remedy::Room {
                resource: resource.into(),
                asked,
                free,
                capacity,
            })
        };
        wanted(pod).chain([("pods", 1)]).filter_map(short).collect()
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let fits = |node: &NodeInfo| {
            let has = &node.allocatable;
            has.pods > 0 && wanted(pod).all(|(name, amount)| amount <= amount_of(has, name))
        };
        // Whether `more` has more than `less` of anything that the pod wants
        let grew = |less: &Resources, more: &Resources| {
            wanted(pod).any(|(name, _)| amount_of(more, name) > amount_of(less, name))
        };
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(node) => fits(node),
            Event::NodeChanged { old, new } => {
                let (old, more) = (&old.allocatable, &new.allocatable);
                fits(new) && (more.pods > old.pods || grew(old, more))
            }
            Event::PodRemoved(_) => true,
            Event::PodResized { old, new } => grew(&new.requests, &old.requests),
            Event::Changed { old } => asks_for_less(&old.requests, &pod.requests),
            _ => false,
        }
    }
}

fn asks_for_less(old: &Resources, new: &Resources) -> bool {
    let names = ["cpu", "memory", "ephemeral-storage"].into_iter();
    let mut names = names.chain(old.others.keys().map(|n| &**n));
    names.any(|name| amount_of(new, name) < amount_of(old, name))
}

/// What the pod asks for, without the zeros.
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

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn stands_alone(&self) -> bool {
        true
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let shares = shares(pod, cluster, &self.weights, true);
        if self.strategy != ScoringStrategy::LeastAllocated {
            return self.score_each(&shares, nodes, out);
        }
        let mut gather = Gather::new();
        for (nodes, out) in nodes.chunks(BATCH).zip(out.chunks_mut(BATCH)) {
            if !least_allocated(&shares, &mut gather, nodes, out) {
                self.score_each(&shares, nodes, out);
            }
        }
    }
}

/// Scores a batch of nodes in loops that the compiler vectorises. `false`: their amounts do not allow it.
fn least_allocated(
    shares: &[Share<'_>],
    gather: &mut Gather,
    nodes: &[NodeId],
    out: &mut [i64],
) -> bool {
    for share in shares {
        let Some((has, used)) = gather.columns(share, nodes) else {
            return false;
        };
        let wanted = share.wanted as f64;
        let points = has.iter().zip(used).map(|(has, used)| {
            let free = (float(*has) - float(*used) - wanted).max(0.0);
            floor(free * 100.0 / float(*has))
        });
        add(out, points, share.weight);
    }
    match shares.iter().map(|s| s.weight).sum::<i64>() {
        0 | 1 => {}
        2 => out.iter_mut().for_each(|points| *points >>= 1),
        weights => out.iter_mut().for_each(|points| *points /= weights),
    }
    true
}

impl NodeResourcesFit {
    /// For every strategy, and nodes that do not have all the resources.
    fn score_each(&self, shares: &[Share<'_>], nodes: &[NodeId], out: &mut [i64]) {
        for (out, node) in out.iter_mut().zip(nodes) {
            let (mut points, mut weights) = (0, 0);
            for s in shares {
                let has = s.allocatable[node.index()];
                if has == 0 {
                    continue;
                }
                let used = (s.requested[node.index()] + s.wanted).min(has);
                let share = match &self.strategy {
                    ScoringStrategy::LeastAllocated => percent(has - used, has),
                    ScoringStrategy::MostAllocated => percent(used, has),
                    ScoringStrategy::RequestedToCapacityRatio(line) => {
                        match height(line, percent(used, has)) {
                            worth if worth > 0 => worth,
                            _ => continue, // worth nothing, it does not count at all
                        }
                    }
                };
                points += s.weight * share;
                weights += s.weight;
            }
            *out = match (&self.strategy, weights) {
                (_, 0) => 0,
                (ScoringStrategy::RequestedToCapacityRatio(_), _) => {
                    (points as f64 / weights as f64).round() as i64
                }
                _ => points / weights,
            };
        }
    }
}
