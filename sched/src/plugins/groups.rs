use super::{
    domains::{Domains, Topology},
    levels::Levels,
};
use crate::{
    Change, NodeId, NodeInfo, NodeSelector, NodeSet, PodInfo, PodSelector, Snapshot,
    SnapshotVersion, SpreadConstraint, TaintEffect, Toleration, lru::Lru, snapshot::LabelBloom,
};
use std::sync::Arc;

/// Pods that are spread together, counted by node and by place, and kept up to date pod by pod.
#[derive(Debug, Default)]
pub(super) struct Groups {
    at: Option<SnapshotVersion>,
    changes: Vec<Change>,
    topology: Topology,
    kept: Lru<Group, 64>,
}

/// Pods of one namespace with some labels.
#[derive(Debug)]
struct Group {
    namespace: Arc<str>,
    pods: PodSelector,
    labels: LabelBloom,
    by_node: Vec<i64>,
    places: Lru<Places, 64>,
}

/// Where pods of a group may be, and how many are in each place.
#[derive(Debug)]
pub(super) struct Places {
    of: Terms,
    /// Of which [`Snapshot::nodes_version`] the rest is.
    version: u64,
    pub(super) domains: Arc<Domains>,
    /// The nodes that count.
    admitted: NodeSet,
    /// By domain.
    pub(super) there: Vec<i64>,
    /// The domains with nodes that count.
    open: Vec<bool>,
    /// Kept from the first time that they are asked for.
    levels: Option<Levels>,
}

/// What tells places apart.
#[derive(Clone, Debug, PartialEq)]
struct Terms {
    topology: Arc<str>,
    /// Labels that every node must have.
    known_by: Vec<Arc<str>>,
    selector: Option<NodeSelector>,
    tolerations: Option<Vec<Toleration>>,
}

impl Group {
    fn has(&self, pod: &PodInfo) -> bool {
        !self.pods.is_empty()
            && !pod.ending
            && pod.namespace == self.namespace
            && self.pods.matches(&pod.labels)
    }

    fn add(&mut self, node: NodeId, pods: i64) {
        if self.by_node.len() <= node.index() {
            self.by_node.resize(node.index() + 1, 0);
        }
        self.by_node[node.index()] += pods;
        for places in self.places.iter_mut() {
            if places.admitted.contains(node)
                && let Some(domain) = places.domains.of(node)
            {
                let before = places.there[domain];
                places.there[domain] += pods;
                if let Some(levels) = &mut places.levels {
                    levels.shift(&places.domains, domain, before, before + pods);
                }
            }
        }
    }
}

impl Places {
    pub(super) fn levels(&mut self) -> &Levels {
        self.levels.get_or_insert_with(|| {
            let mut levels = Levels::default();
            for (domain, (pods, open)) in self.there.iter().zip(&self.open).enumerate() {
                levels.insert(&self.domains, domain, *pods, *open);
            }
            levels
        })
    }
}

impl Groups {
    /// Learns what has changed in the cluster. To be called before anything is asked.
    pub(super) fn sync(&mut self, cluster: &Snapshot) {
        let mut changes = std::mem::take(&mut self.changes);
        let at = self.at.as_ref();
        if at.is_some_and(|at| cluster.changes_since(at, &mut changes)) {
            for change in changes.drain(..) {
                let (pod, node, pods) = match change {
                    Change::Placed(pod, node) => (pod, node, 1),
                    Change::Left(pod, node) => (pod, node, -1),
                    _ => continue,
                };
                let labels = LabelBloom::of(&pod);
                let has = |g: &&mut Group| labels.may_contain(g.labels) && g.has(&pod);
                for group in self.kept.iter_mut().filter(has) {
                    group.add(node, pods);
                }
            }
        } else {
            self.kept.clear();
        }
        self.changes = changes;
        self.at = Some(cluster.version());
    }

    /// By node the `pods` of the namespace of `pod`, and the places that `spread` knows. `known_by`: labels without which a node is no place.
    pub(super) fn of(
        &mut self,
        pod: &PodInfo,
        (spread, pods): (&SpreadConstraint, &PodSelector),
        known_by: &[Arc<str>],
        cluster: &Snapshot,
    ) -> (&[i64], &mut Places) {
        let same = |g: &Group| g.namespace == pod.namespace && g.pods == *pods;
        let group = self.kept.take(same).unwrap_or_else(|| {
            let mut group = Group {
                namespace: pod.namespace.clone(),
                pods: pods.clone(),
                labels: LabelBloom::required([pods]),
                by_node: vec![0; cluster.slots()],
                places: Lru::default(),
            };
            for (other, node) in cluster.pods_that_may_have(group.labels) {
                group.by_node[node.index()] += i64::from(group.has(other));
            }
            group
        });
        let group = self.kept.put(group);
        group.by_node.resize(cluster.slots(), 0);
        let terms = Terms {
            topology: spread.topology.clone(),
            known_by: known_by.to_vec(),
            selector: pod.selector.clone().filter(|_| spread.heed_selector),
            tolerations: spread.heed_taints.then(|| pod.tolerations.clone()),
        };
        let known = group.places.take(|p| p.of == terms);
        let places = known
            .filter(|p| p.version == cluster.nodes_version())
            .unwrap_or_else(|| places(terms, pod, cluster, &group.by_node, &mut self.topology));
        (&group.by_node, group.places.put(places))
    }

    pub(super) fn domains(&mut self, cluster: &Snapshot, label: &Arc<str>) -> Arc<Domains> {
        self.topology.by(cluster, label)
    }
}

fn open(pod: &PodInfo, node: &NodeInfo) -> bool {
    let closes = |t: &&crate::Taint| t.effect != TaintEffect::PreferNoSchedule;
    node.taints.iter().filter(closes).all(|t| pod.tolerates(t))
}

fn places(
    of: Terms,
    pod: &PodInfo,
    cluster: &Snapshot,
    by_node: &[i64],
    topology: &mut Topology,
) -> Places {
    let mut admitted = cluster.nodes().clone();
    for label in &of.known_by {
        admitted.intersect(&topology.by(cluster, label).known);
    }
    if let Some(selector) = &of.selector {
        admitted.intersect(&cluster.select(selector));
    }
    if of.tolerations.is_some() {
        let fits = |n: &NodeId| cluster.info(*n).is_some_and(|info| open(pod, info));
        admitted = admitted.iter().filter(fits).collect();
    }
    let domains = topology.by(cluster, &of.topology);
    let (mut there, mut open) = (vec![0; domains.count()], vec![false; domains.count()]);
    for node in admitted.iter() {
        if let Some(domain) = domains.of(node) {
            there[domain] += by_node[node.index()];
            open[domain] = true;
        }
    }
    Places {
        of,
        version: cluster.nodes_version(),
        domains,
        admitted,
        there,
        open,
        levels: None,
    }
}
