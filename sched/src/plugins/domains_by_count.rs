use super::domains::Domains;
use crate::NodeSet;
use std::collections::BTreeMap;

/// Topology domains grouped by their number of matching pods, so that skew is checked without
/// visiting every domain.
#[derive(Debug, Default)]
pub(super) struct DomainsByCount(BTreeMap<i64, Bucket>);

#[derive(Debug, Default)]
struct Bucket {
    /// The number of domains in the bucket that count towards the global minimum.
    eligible: usize,
    nodes: NodeSet,
}

impl DomainsByCount {
    pub(super) fn insert(&mut self, domains: &Domains, domain: usize, pods: i64, eligible: bool) {
        let bucket = self.0.entry(pods).or_default();
        bucket.eligible += usize::from(eligible);
        domains.add_to(&mut bucket.nodes, domain);
    }

    /// Moves an eligible domain whose pod count changed from `from` to `to`.
    pub(super) fn shift(&mut self, domains: &Domains, domain: usize, from: i64, to: i64) {
        let bucket = self.0.get_mut(&from).expect("every domain is in a bucket");
        bucket.eligible -= 1;
        domains.remove_from(&mut bucket.nodes, domain);
        if bucket.nodes.is_empty() {
            self.0.remove(&from);
        }
        self.insert(domains, domain, to, true);
    }

    /// Returns the lowest pod count of an eligible domain, or 0 if there are fewer than
    /// `min_domains` eligible domains.
    pub(super) fn global_minimum(&self, min_domains: usize) -> i64 {
        let eligible: usize = self.0.values().map(|bucket| bucket.eligible).sum();
        match self.0.iter().find(|(_, bucket)| bucket.eligible > 0) {
            Some((pods, _)) if eligible >= min_domains => *pods,
            _ => 0,
        }
    }

    /// Returns the nodes of the domains that have more than `pods` pods.
    pub(super) fn above(&self, pods: i64) -> NodeSet {
        let mut nodes = NodeSet::default();
        for (_, bucket) in self.0.range(pods + 1..) {
            nodes.union(&bucket.nodes);
        }
        nodes
    }
}
