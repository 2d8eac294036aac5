use super::domains::Domains;
use crate::NodeSet;
use std::collections::BTreeMap;

/// Topology domains by how many pods of a group they hold, so that a skew is checked without a look at every domain.
#[derive(Debug, Default)]
pub(super) struct Levels(BTreeMap<i64, Level>);

#[derive(Debug, Default)]
struct Level {
    /// How many of its domains count for the minimum.
    eligible: usize,
    nodes: NodeSet,
}

impl Levels {
    pub(super) fn insert(&mut self, domains: &Domains, domain: usize, pods: i64, eligible: bool) {
        let level = self.0.entry(pods).or_default();
        level.eligible += usize::from(eligible);
        domains.add_to(&mut level.nodes, domain);
    }

    /// An eligible domain holds `to` pods now.
    pub(super) fn shift(&mut self, domains: &Domains, domain: usize, from: i64, to: i64) {
        let level = self.0.get_mut(&from).expect("every domain is on a level");
        level.eligible -= 1;
        domains.take_from(&mut level.nodes, domain);
        if level.nodes.is_empty() {
            self.0.remove(&from);
        }
        self.insert(domains, domain, to, true);
    }

    /// The pods in the eligible domain with the fewest; 0 if there are fewer such domains than `min_domains`.
    pub(super) fn fewest(&self, min_domains: usize) -> i64 {
        let eligible: usize = self.0.values().map(|level| level.eligible).sum();
        match self.0.iter().find(|(_, level)| level.eligible > 0) {
            Some((pods, _)) if eligible >= min_domains => *pods,
            _ => 0,
        }
    }

    /// The nodes of the domains with more than `pods`.
    pub(super) fn above(&self, pods: i64) -> NodeSet {
        let mut nodes = NodeSet::default();
        for (_, level) in self.0.range(pods + 1..) {
            nodes.union(&level.nodes);
        }
        nodes
    }
}
