//! Topology domains: the groups of nodes that share the value of a label.

use crate::{NodeId, NodeSet, Snapshot, SnapshotVersion};
use std::{collections::BTreeMap, sync::Arc};

/// The topology domains of one topology key.
#[derive(Clone, Debug, Default)]
pub(super) struct Domains {
    /// The domain index of each node.
    domain_of: Vec<u32>,
    /// The nodes sorted by domain, and the offset at which each domain starts.
    nodes: Vec<NodeId>,
    starts: Vec<usize>,
    /// All nodes that have the label.
    pub(super) labelled: NodeSet,
    /// Whether some node lacks the label.
    partial: bool,
    /// The nodes of each domain as a set. Empty if there are more than [`MAX_DOMAIN_SETS`] domains.
    sets: Vec<NodeSet>,
}

/// The domain index of a node without the label.
const NO_DOMAIN: u32 = u32::MAX;
/// The maximum number of domains that are stored as sets. With more, the sets would be mostly
/// empty.
const MAX_DOMAIN_SETS: usize = 16;

impl Domains {
    fn for_key(cluster: &Snapshot, label: &str) -> Self {
        let mut domains = Self {
            domain_of: vec![NO_DOMAIN; cluster.slots()],
            ..Self::default()
        };
        for (_, nodes) in cluster.labels().values(label) {
            let number = domains.starts.len() as u32;
            domains.starts.push(domains.nodes.len());
            domains.nodes.extend(nodes);
            for node in nodes {
                domains.domain_of[node.index()] = number;
                domains.labelled.insert(*node);
            }
        }
        domains.partial = domains.nodes.len() < cluster.nodes().len();
        if domains.count() <= MAX_DOMAIN_SETS {
            let set = |d| domains.nodes(d).iter().copied().collect();
            domains.sets = (0..domains.count()).map(set).collect();
        }
        domains
    }

    pub(super) fn count(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn of(&self, node: NodeId) -> Option<usize> {
        let domain = *self.domain_of.get(node.index())?;
        (domain != NO_DOMAIN).then_some(domain as usize)
    }

    /// Returns the number of domains that `nodes` span. Nodes without the label count as one more
    /// domain.
    pub(super) fn count_among(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        let possible = self.count() + usize::from(self.partial);
        let mut seen = vec![false; self.count() + 1];
        let domains = nodes.map(|node| self.of(node).unwrap_or(self.count()));
        let new = domains.filter(|domain| !std::mem::replace(&mut seen[*domain], true));
        new.take(possible).count()
    }

    pub(super) fn nodes(&self, domain: usize) -> &[NodeId] {
        let end = self.starts.get(domain + 1).copied();
        &self.nodes[self.starts[domain]..end.unwrap_or(self.nodes.len())]
    }

    /// Adds the nodes of `domain` to `set`.
    pub(super) fn add_to(&self, set: &mut NodeSet, domain: usize) {
        match self.sets.get(domain) {
            Some(nodes) => set.union(nodes),
            None => self.nodes(domain).iter().for_each(|n| set.insert(*n)),
        }
    }

    pub(super) fn remove_from(&self, set: &mut NodeSet, domain: usize) {
        match self.sets.get(domain) {
            Some(nodes) => set.subtract(nodes),
            None => self.nodes(domain).iter().for_each(|n| set.remove(*n)),
        }
    }
}

/// A cache of the domains of each topology key, cleared when a node changes.
#[derive(Debug, Default)]
pub(super) struct DomainCache {
    by_key: BTreeMap<Arc<str>, Arc<Domains>>,
    synced_to: Option<(SnapshotVersion, u64)>,
}

impl DomainCache {
    pub(super) fn for_key(&mut self, cluster: &Snapshot, label: &Arc<str>) -> Arc<Domains> {
        let version = cluster.nodes_version();
        let same = |(s, v): &(SnapshotVersion, u64)| {
            *v == version && s.has_same_origin(&cluster.version())
        };
        if !self.synced_to.as_ref().is_some_and(same) {
            self.by_key.clear();
            self.synced_to = Some((cluster.version(), version));
        }
        if let Some(cached) = self.by_key.get(label) {
            return cached.clone();
        }
        let domains = Arc::new(Domains::for_key(cluster, label));
        self.by_key.insert(label.clone(), domains.clone());
        domains
    }
}
