//! Incremental pod counts for affinity terms.

use super::domains::{DomainCache, Domains};
use crate::{NodeId, NodeSet, Snapshot};
use std::{collections::BTreeMap, sync::Arc};

/// The locations of the pods that match a term, and the nodes in the same topology domains.
///
/// It is updated incrementally. Its size is proportional to the number of matching pods.
#[derive(Debug)]
pub(super) struct MatchingPods {
    topology: Arc<str>,
    by_node: BTreeMap<NodeId, i64>,
    /// The [`Snapshot::nodes_version`] for which the following fields were computed, or 0 if they
    /// have not been computed.
    version: u64,
    domains: Arc<Domains>,
    by_domain: Counts,
    colocated_nodes: NodeSet,
}

/// The number of matching pods in each domain.
#[derive(Clone, Debug)]
enum Counts {
    /// A map, used while few domains have pods.
    Sparse(BTreeMap<usize, i64>),
    /// A vector indexed by domain.
    Dense(Arc<Vec<i32>>),
}

impl Counts {
    /// Adds `pods` to the count of `domain` and returns the new count.
    fn add(&mut self, domain: usize, pods: i64, domains: usize) -> i64 {
        match self {
            Self::Sparse(counts) => {
                let now = count(counts, domain, pods);
                if counts.len() > 32 && counts.len() * 8 > domains {
                    let mut all = vec![0; domains];
                    counts.iter().for_each(|(d, n)| all[*d] = *n as i32);
                    *self = Self::Dense(Arc::new(all));
                }
                now
            }
            Self::Dense(counts) => {
                let count = &mut Arc::make_mut(counts)[domain];
                *count += pods as i32;
                (*count).into()
            }
        }
    }
}

/// A score for the nodes co-located with some pods, applied once the nodes to score are known.
#[derive(Clone, Debug)]
pub(super) struct PendingScore {
    weight: i64,
    domains: Arc<Domains>,
    pods: Counts,
}

impl PendingScore {
    /// Adds the score of `nodes[i]` to `out[i]`.
    pub(super) fn apply(&self, nodes: &[NodeId], out: &mut [i64], scratch: &mut Vec<i64>) {
        match &self.pods {
            Counts::Dense(pods) => {
                for (out, node) in out.iter_mut().zip(nodes) {
                    if let Some(domain) = self.domains.of(*node) {
                        *out += self.weight * i64::from(pods[domain]);
                    }
                }
            }
            Counts::Sparse(pods) => {
                scratch.clear();
                scratch.resize(self.domains.count(), 0);
                pods.iter().for_each(|(d, n)| scratch[*d] = self.weight * n);
                for (out, node) in out.iter_mut().zip(nodes) {
                    if let Some(domain) = self.domains.of(*node) {
                        *out += scratch[domain];
                    }
                }
            }
        }
    }
}

impl MatchingPods {
    pub(super) fn new(topology: &Arc<str>) -> Self {
        Self {
            topology: topology.clone(),
            by_node: BTreeMap::new(),
            version: 0,
            domains: Arc::default(),
            by_domain: Counts::Sparse(BTreeMap::new()),
            colocated_nodes: NodeSet::default(),
        }
    }

    /// Adds `pods`, which may be negative, to the count of `node`.
    pub(super) fn add(&mut self, node: NodeId, pods: i64) {
        count(&mut self.by_node, node, pods);
        if self.version != 0 {
            self.count_domain(node, pods);
        }
    }

    fn count_domain(&mut self, node: NodeId, pods: i64) {
        let Some(domain) = self.domains.of(node) else {
            return;
        };
        match self.by_domain.add(domain, pods, self.domains.count()) {
            0 => self.domains.remove_from(&mut self.colocated_nodes, domain),
            now if now == pods => self.domains.add_to(&mut self.colocated_nodes, domain),
            _ => {}
        }
    }

    /// Recomputes the domains if a node has changed. Must be called before any query.
    pub(super) fn refresh(&mut self, cluster: &Snapshot, topology: &mut DomainCache) {
        let version = cluster.nodes_version();
        if self.version == version {
            return;
        }
        self.version = version;
        self.domains = topology.for_key(cluster, &self.topology);
        self.by_domain = Counts::Sparse(BTreeMap::new());
        self.colocated_nodes.clear();
        for (node, pods) in std::mem::take(&mut self.by_node) {
            self.count_domain(node, pods);
            self.by_node.insert(node, pods);
        }
    }

    /// Returns whether there are no matching pods.
    pub(super) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// Returns the nodes that share a domain with a matching pod.
    pub(super) fn colocated_nodes(&self) -> &NodeSet {
        &self.colocated_nodes
    }

    /// Returns the nodes that have the topology key.
    pub(super) fn labelled(&self) -> &NodeSet {
        &self.domains.labelled
    }

    /// Returns a score that gives a node `weight` for each matching pod in its domain.
    pub(super) fn pending_score(&self, weight: i64) -> PendingScore {
        PendingScore {
            weight,
            domains: self.domains.clone(),
            pods: self.by_domain.clone(),
        }
    }
}

/// Adds `delta` to a count and returns the result. Removes the entry if it reaches 0.
fn count<K: Ord + Copy>(counts: &mut BTreeMap<K, i64>, key: K, delta: i64) -> i64 {
    let count = counts.entry(key).or_default();
    *count += delta;
    let now = *count;
    if now == 0 {
        counts.remove(&key);
    }
    now
}
