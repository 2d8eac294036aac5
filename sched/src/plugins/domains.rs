use crate::{NodeId, NodeSet, Snapshot, SnapshotVersion};
use std::{collections::BTreeMap, sync::Arc};

/// Which nodes share the value of a label.
#[derive(Clone, Debug, Default)]
pub(super) struct Domains {
    /// For each node the number of its domain.
    of: Vec<u32>,
    /// The nodes, domain by domain, and where each domain begins.
    nodes: Vec<NodeId>,
    starts: Vec<usize>,
    /// All nodes that have the label.
    pub(super) known: NodeSet,
    /// Some node does not have it.
    partial: bool,
    /// Where there are few domains, each as a set.
    sets: Vec<NodeSet>,
}

/// A node without the label.
const NONE: u32 = u32::MAX;
/// With more domains than this most of a set would be empty.
const FEW: usize = 16;

impl Domains {
    fn by(cluster: &Snapshot, label: &str) -> Self {
        let mut domains = Self {
            of: vec![NONE; cluster.slots()],
            ..Self::default()
        };
        for (_, nodes) in cluster.labels().values(label) {
            let number = domains.starts.len() as u32;
            domains.starts.push(domains.nodes.len());
            domains.nodes.extend(nodes);
            for node in nodes {
                domains.of[node.index()] = number;
                domains.known.insert(*node);
            }
        }
        domains.partial = domains.nodes.len() < cluster.nodes().len();
        if domains.count() <= FEW {
            let set = |d| domains.nodes(d).iter().copied().collect();
            domains.sets = (0..domains.count()).map(set).collect();
        }
        domains
    }

    pub(super) fn count(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn of(&self, node: NodeId) -> Option<usize> {
        let domain = *self.of.get(node.index())?;
        (domain != NONE).then_some(domain as usize)
    }

    /// In how many domains `nodes` are. Those without the label are in one more.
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

    /// Puts the nodes of a domain into `set`.
    pub(super) fn add_to(&self, set: &mut NodeSet, domain: usize) {
        match self.sets.get(domain) {
            Some(nodes) => set.union(nodes),
            None => self.nodes(domain).iter().for_each(|n| set.insert(*n)),
        }
    }

    pub(super) fn take_from(&self, set: &mut NodeSet, domain: usize) {
        match self.sets.get(domain) {
            Some(nodes) => set.subtract(nodes),
            None => self.nodes(domain).iter().for_each(|n| set.remove(*n)),
        }
    }
}

/// The domains of each label, kept until a node changes.
#[derive(Debug, Default)]
pub(super) struct Topology {
    kept: BTreeMap<Arc<str>, Arc<Domains>>,
    when: Option<(SnapshotVersion, u64)>,
}

impl Topology {
    pub(super) fn by(&mut self, cluster: &Snapshot, label: &Arc<str>) -> Arc<Domains> {
        let version = cluster.nodes_version();
        let same = |(s, v): &(SnapshotVersion, u64)| {
            *v == version && s.has_same_origin(&cluster.version())
        };
        if !self.when.as_ref().is_some_and(same) {
            self.kept.clear();
            self.when = Some((cluster.version(), version));
        }
        if let Some(known) = self.kept.get(label) {
            return known.clone();
        }
        let domains = Arc::new(Domains::by(cluster, label));
        self.kept.insert(label.clone(), domains.clone());
        domains
    }
}
