//! Incremental pod counts for topology spread constraints.

use super::{
    domains::{DomainCache, Domains},
    domains_by_count::DomainsByCount,
    label_counts::LabelCounts,
};
use crate::{
    Change, NodeId, NodeInfo, NodeSelector, NodeSet, PodInfo, PodSelector, Snapshot,
    SnapshotVersion, SpreadConstraint, TaintEffect, Toleration, lru::Lru, snapshot::LabelBloom,
};
use std::sync::Arc;

/// The pods that match each spread selector, counted by node and by domain, and updated
/// incrementally.
#[derive(Debug, Default)]
pub(super) struct SpreadCounts {
    synced_to: Option<SnapshotVersion>,
    changes: Vec<Change>,
    topology: DomainCache,
    groups: Lru<Group, 64>,
    labels: LabelCounts,
}

/// The pods of one namespace that match a selector.
#[derive(Debug)]
struct Group {
    namespace: Arc<str>,
    pods: PodSelector,
    labels: LabelBloom,
    by_node: Vec<i64>,
    domain_counts: Lru<DomainCounts, 64>,
}

/// The number of a group's pods in each domain of one topology.
#[derive(Debug)]
pub(super) struct DomainCounts {
    key: DomainKey,
    /// The [`Snapshot::nodes_version`] for which the following fields were computed.
    version: u64,
    pub(super) domains: Arc<Domains>,
    /// The nodes whose pods are counted.
    eligible_nodes: NodeSet,
    /// The number of matching pods in each domain.
    pub(super) pods_by_domain: Vec<i64>,
    /// Built on first use and maintained from then on.
    by_count: Option<DomainsByCount>,
}

/// The parameters that determine the domains and the eligible nodes.
#[derive(Clone, Debug, PartialEq)]
struct DomainKey {
    topology: Arc<str>,
    /// The labels that an eligible node must have.
    required_labels: Vec<Arc<str>>,
    selector: Option<NodeSelector>,
    tolerations: Option<Vec<Toleration>>,
}

impl Group {
    fn contains(&self, pod: &PodInfo) -> bool {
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
        for domain_counts in self.domain_counts.iter_mut() {
            if domain_counts.eligible_nodes.contains(node)
                && let Some(domain) = domain_counts.domains.of(node)
            {
                let before = domain_counts.pods_by_domain[domain];
                domain_counts.pods_by_domain[domain] += pods;
                if let Some(by_count) = &mut domain_counts.by_count {
                    by_count.shift(&domain_counts.domains, domain, before, before + pods);
                }
            }
        }
    }
}

impl DomainCounts {
    pub(super) fn by_count(&mut self) -> &DomainsByCount {
        self.by_count.get_or_insert_with(|| {
            let mut by_count = DomainsByCount::default();
            for (domain, pods) in self.pods_by_domain.iter().enumerate() {
                let nodes = self.domains.nodes(domain);
                let is_eligible = nodes.iter().any(|node| self.eligible_nodes.contains(*node));
                by_count.insert(&self.domains, domain, *pods, is_eligible);
            }
            by_count
        })
    }
}

impl SpreadCounts {
    /// Applies the snapshot's changes since the last call. Must be called before any query.
    pub(super) fn sync(&mut self, cluster: &Snapshot) {
        let mut changes = std::mem::take(&mut self.changes);
        let synced_to = self.synced_to.as_ref();
        if synced_to.is_some_and(|synced_to| cluster.changes_since(synced_to, &mut changes)) {
            for change in changes.drain(..) {
                let (pod, node, pods) = match change {
                    Change::Placed(pod, node) => (pod, node, 1),
                    Change::Left(pod, node) => (pod, node, -1),
                    _ => continue,
                };
                self.labels.add(&pod, pods);
                let labels = LabelBloom::of(&pod);
                let contains = |g: &&mut Group| labels.may_contain(g.labels) && g.contains(&pod);
                for group in self.groups.iter_mut().filter(contains) {
                    group.add(node, pods);
                }
            }
        } else {
            self.groups.clear();
            self.labels = LabelCounts::default();
        }
        self.changes = changes;
        self.synced_to = Some(cluster.version());
    }

    /// Returns the counts of matching `pods` in the pod's namespace, by node and by domain of
    /// `spread`. Nodes that lack one of `required_labels` are not eligible.
    pub(super) fn counts(
        &mut self,
        pod: &PodInfo,
        (spread, pods): (&SpreadConstraint, &PodSelector),
        required_labels: &[Arc<str>],
        cluster: &Snapshot,
    ) -> (&[i64], &mut DomainCounts) {
        let same = |g: &Group| g.namespace == pod.namespace && g.pods == *pods;
        let group = self.groups.take(same).unwrap_or_else(|| {
            let mut group = Group {
                namespace: pod.namespace.clone(),
                pods: pods.clone(),
                labels: LabelBloom::required([pods]),
                by_node: vec![0; cluster.slots()],
                domain_counts: Lru::default(),
            };
            if self.labels.may_match(&pod.namespace, pods, cluster) {
                for (other, node) in cluster.pods_that_may_have(group.labels) {
                    group.by_node[node.index()] += i64::from(group.contains(other));
                }
            }
            group
        });
        let group = self.groups.put(group);
        group.by_node.resize(cluster.slots(), 0);
        let key = DomainKey {
            topology: spread.topology.clone(),
            required_labels: required_labels.to_vec(),
            selector: pod.selector.clone().filter(|_| spread.heed_selector),
            tolerations: spread.heed_taints.then(|| pod.tolerations.clone()),
        };
        let known = group.domain_counts.take(|p| p.key == key);
        let domain_counts = known
            .filter(|p| p.version == cluster.nodes_version())
            .unwrap_or_else(|| {
                count_by_domain(key, pod, cluster, &group.by_node, &mut self.topology)
            });
        (&group.by_node, group.domain_counts.put(domain_counts))
    }

    pub(super) fn domains(&mut self, cluster: &Snapshot, label: &Arc<str>) -> Arc<Domains> {
        self.topology.for_key(cluster, label)
    }
}

fn tolerates_hard_taints(pod: &PodInfo, node: &NodeInfo) -> bool {
    let is_hard = |t: &&crate::Taint| t.effect != TaintEffect::PreferNoSchedule;
    node.taints.iter().filter(is_hard).all(|t| pod.tolerates(t))
}

fn count_by_domain(
    key: DomainKey,
    pod: &PodInfo,
    cluster: &Snapshot,
    by_node: &[i64],
    topology: &mut DomainCache,
) -> DomainCounts {
    let mut eligible_nodes = cluster.nodes().clone();
    for label in &key.required_labels {
        eligible_nodes.intersect(&topology.for_key(cluster, label).labelled);
    }
    if let Some(selector) = &key.selector {
        eligible_nodes.intersect(&cluster.select(selector));
    }
    if key.tolerations.is_some() {
        let fits = |n: &NodeId| {
            cluster
                .info(*n)
                .is_some_and(|info| tolerates_hard_taints(pod, info))
        };
        eligible_nodes = eligible_nodes.iter().filter(fits).collect();
    }
    let domains = topology.for_key(cluster, &key.topology);
    let mut pods_by_domain = vec![0; domains.count()];
    for (node, pods) in (0..).map(NodeId).zip(by_node) {
        if *pods != 0
            && eligible_nodes.contains(node)
            && let Some(domain) = domains.of(node)
        {
            pods_by_domain[domain] += pods;
        }
    }
    DomainCounts {
        key,
        version: cluster.nodes_version(),
        domains,
        eligible_nodes,
        pods_by_domain,
        by_count: None,
    }
}
