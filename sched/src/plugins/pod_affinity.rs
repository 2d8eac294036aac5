//! Sources: `pkg/scheduler/framework/plugins/interpodaffinity/filtering.go` and
//! `pkg/scheduler/framework/plugins/interpodaffinity/scoring.go`.

use super::{
    domains::DomainCache,
    matching_pods::{MatchingPods, PendingScore},
    normalize::{min_max, rescale},
    term_index::{TermIndex, term_matches},
};
use crate::{
    AffinityTerm, Change, Event, FilterPlugin, NodeId, NodeSet, PodInfo, PreFilterResult, Reason,
    Rejection, Resolution, ScorePlugin, Snapshot, SnapshotVersion, lru::Lru, snapshot::LabelBloom,
};
use std::sync::Arc;

/// A plugin that enforces required pod affinity and anti-affinity, and scores the preferred terms.
///
/// The pods of a workload have the same terms, so the matching pods are cached and updated
/// incrementally.
#[derive(Debug)]
pub struct InterPodAffinity {
    /// The score for co-location with an existing pod whose required affinity matches the incoming
    /// pod.
    hard_affinity_weight: i64,
    /// Whether to skip scoring for pods without preferred terms of their own.
    ignore_existing_preferences: bool,
    /// The snapshot version that the following fields reflect.
    synced_to: Option<SnapshotVersion>,
    changes: Vec<Change>,
    topology: DomainCache,
    /// The required anti-affinity terms of existing pods.
    existing_anti_affinity: TermIndex<()>,
    /// The required affinity terms and the preferred terms of existing pods, with their weights.
    existing_weighted_terms: TermIndex<i64>,
    /// The pods that match recently queried lists of terms.
    queries: Lru<CachedQuery, 64>,
    affinity_nodes: Vec<NodeSet>,
    /// The nodes that have every topology key of the pod's required affinity.
    labelled: Option<NodeSet>,
    /// Whether no existing pod matches the required affinity but the pod itself does, so that it
    /// may be scheduled as the first of its group.
    is_first_of_group: bool,
    repelled_nodes: NodeSet,
    anti_affinity_nodes: NodeSet,
    pending_scores: Vec<PendingScore>,
    scratch: Vec<i64>,
}

#[derive(Debug)]
struct CachedQuery {
    terms: Vec<AffinityTerm>,
    topology: Arc<str>,
    matching: MatchingPods,
}

impl Default for InterPodAffinity {
    fn default() -> Self {
        Self::new(1, false)
    }
}

const NAME: &str = "InterPodAffinity";
const AFFINITY_MISMATCH: Reason =
    Reason::fixed("node(s) didn't match pod affinity rules", Resolution::None);
const ANTI_AFFINITY_MISMATCH: Reason = Reason::fixed(
    "node(s) didn't match pod anti-affinity rules",
    Resolution::Preemption,
);
const EXISTING_ANTI_AFFINITY_MISMATCH: Reason = Reason::fixed(
    "node(s) didn't satisfy existing pods anti-affinity rules",
    Resolution::Preemption,
);

impl InterPodAffinity {
    /// Creates the plugin with kube-scheduler's arguments.
    ///
    /// `hard_affinity_weight` (`hardPodAffinityWeight`, 0 to 100) is the score for co-location with
    /// an existing pod whose required affinity matches the pod. With `ignore_existing_preferences`
    /// (`ignorePreferredTermsOfExistingPods`), the terms of existing pods are scored only for pods
    /// that have preferred terms of their own.
    pub fn new(hard_affinity_weight: i64, ignore_existing_preferences: bool) -> Self {
        Self {
            hard_affinity_weight,
            ignore_existing_preferences,
            synced_to: None,
            changes: vec![],
            topology: DomainCache::default(),
            existing_anti_affinity: TermIndex::default(),
            existing_weighted_terms: TermIndex::default(),
            queries: Lru::default(),
            affinity_nodes: vec![],
            labelled: None,
            is_first_of_group: false,
            repelled_nodes: NodeSet::default(),
            anti_affinity_nodes: NodeSet::default(),
            pending_scores: vec![],
            scratch: vec![],
        }
    }

    /// Applies the snapshot's changes since the last call.
    fn sync(&mut self, cluster: &Snapshot) {
        let mut changes = std::mem::take(&mut self.changes);
        let synced_to = self.synced_to.as_ref();
        if synced_to.is_some_and(|synced_to| cluster.changes_since(synced_to, &mut changes)) {
            for change in changes.drain(..) {
                match change {
                    Change::Placed(pod, node) => self.count(&pod, node, 1, cluster),
                    Change::Left(pod, node) => self.count(&pod, node, -1, cluster),
                    // The pods that a term matches may depend on namespace labels.
                    Change::Namespaces => self.queries.clear(),
                    _ => {}
                }
            }
        } else {
            self.queries.clear();
            self.existing_anti_affinity = TermIndex::default();
            self.existing_weighted_terms = TermIndex::default();
            for node in cluster.nodes_with_pod_affinity().iter() {
                for pod in cluster.pods(node) {
                    self.count(pod, node, 1, cluster);
                }
            }
        }
        self.changes = changes;
        self.synced_to = Some(cluster.version());
    }

    fn count(&mut self, pod: &PodInfo, node: NodeId, pods: i64, cluster: &Snapshot) {
        for term in &pod.apart {
            self.existing_anti_affinity.add(term, (), node, pods);
        }
        if self.hard_affinity_weight > 0 {
            for term in &pod.near {
                self.existing_weighted_terms
                    .add(term, self.hard_affinity_weight, node, pods);
            }
        }
        for weighted in &pod.company {
            self.existing_weighted_terms
                .add(&weighted.term, weighted.weight, node, pods);
        }
        for cached in self.queries.iter_mut() {
            if cached.terms.iter().all(|t| term_matches(t, pod, cluster)) {
                cached.matching.add(node, pods);
            }
        }
    }

    /// Returns the pods that match all `terms`, counted by the domains of `topology`.
    fn matching_pods(
        &mut self,
        cluster: &Snapshot,
        topology: &Arc<str>,
        terms: &[AffinityTerm],
    ) -> &MatchingPods {
        let same = |a: &CachedQuery| a.topology == *topology && a.terms == terms;
        let cached = self.queries.take(same).unwrap_or_else(|| {
            let mut matching = MatchingPods::new(topology);
            let labels = LabelBloom::required(terms.iter().map(|t| &t.pods));
            for (pod, node) in cluster.pods_that_may_have(labels) {
                if terms.iter().all(|t| term_matches(t, pod, cluster)) {
                    matching.add(node, 1);
                }
            }
            CachedQuery {
                terms: terms.to_vec(),
                topology: topology.clone(),
                matching,
            }
        });
        let cached = self.queries.put(cached);
        cached.matching.refresh(cluster, &mut self.topology);
        &cached.matching
    }
}

impl FilterPlugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.sync(cluster);
        self.repelled_nodes =
            self.existing_anti_affinity
                .colocated_nodes(pod, cluster, &mut self.topology);
        self.affinity_nodes.clear();
        self.labelled = None;
        for term in &pod.near {
            let matching = self.matching_pods(cluster, &term.topology, &pod.near);
            let (near, labelled) = (
                matching.colocated_nodes().clone(),
                matching.labelled().clone(),
            );
            self.affinity_nodes.push(near);
            match &mut self.labelled {
                Some(all) => all.intersect(&labelled),
                none => *none = Some(labelled),
            }
        }
        let no_matches = self.affinity_nodes.iter().all(NodeSet::is_empty);
        self.is_first_of_group =
            no_matches && pod.near.iter().all(|t| term_matches(t, pod, cluster));
        self.anti_affinity_nodes.clear();
        for term in &pod.apart {
            let matching = self.matching_pods(cluster, &term.topology, std::slice::from_ref(term));
            let near = matching.colocated_nodes().clone();
            self.anti_affinity_nodes.union(&near);
        }
        if pod.near.is_empty() && pod.apart.is_empty() && self.repelled_nodes.is_empty() {
            return PreFilterResult::Skip;
        }
        PreFilterResult::Filter
    }

    fn filter(&mut self, _: &PodInfo, _: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        if let Some(labelled) = &self.labelled {
            let mut matched = nodes.clone();
            matched.intersect(labelled);
            if !self.is_first_of_group {
                self.affinity_nodes
                    .iter()
                    .for_each(|near| matched.intersect(near));
            }
            let mut unmatched = nodes.clone();
            unmatched.subtract(&matched);
            why.refuse(NAME, &AFFINITY_MISMATCH, &unmatched);
            *nodes = matched;
        }
        for (reason, near) in [
            (&ANTI_AFFINITY_MISMATCH, &self.anti_affinity_nodes),
            (&EXISTING_ANTI_AFFINITY_MISMATCH, &self.repelled_nodes),
        ] {
            if !near.is_empty() {
                let mut refused = nodes.clone();
                refused.intersect(near);
                why.refuse(NAME, reason, &refused);
                nodes.subtract(near);
            }
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        // No snapshot is available here, so assume that a namespace selector matches.
        let term_matches = |term: &AffinityTerm, pod: &PodInfo| {
            (term.namespaces.contains(&pod.namespace) || term.namespace_labels.is_some())
                && term.pods.matches(&pod.labels)
        };
        let near = |other: &PodInfo| {
            !pod.near.is_empty() && pod.near.iter().all(|t| term_matches(t, other))
        };
        let apart = |other: &PodInfo| {
            pod.apart.iter().any(|t| term_matches(t, other))
                || other.apart.iter().any(|t| term_matches(t, pod))
        };
        let mut terms = pod.near.iter().chain(&pod.apart);
        match event {
            _ if event.is_taint_update() => true,
            Event::PodPlaced(other) => near(other),
            Event::PodRemoved(other) => apart(other),
            Event::PodResized { old, new } => !near(old) && near(new) || apart(old) && !apart(new),
            Event::NodeAdded(node) => {
                let labelled = |t: &AffinityTerm| node.labels.contains_key(&t.topology);
                pod.near.iter().all(labelled)
            }
            Event::NodeChanged { old, new } => {
                terms.any(|t| old.labels.get(&t.topology) != new.labels.get(&t.topology))
            }
            Event::Changed { old } => old.labels != pod.labels,
            _ => false,
        }
    }
}

impl ScorePlugin for InterPodAffinity {
    fn name(&self) -> &'static str {
        NAME
    }

    /// Collects the matching terms here, because the plugin is skipped if there are none.
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        if self.ignore_existing_preferences && pod.company.is_empty() {
            return false;
        }
        self.sync(cluster);
        let mut pending_scores = std::mem::take(&mut self.pending_scores);
        pending_scores.clear();
        let mut add_score = |matching: &MatchingPods, score: i64| {
            if !matching.colocated_nodes().is_empty() {
                pending_scores.push(matching.pending_score(score));
            }
        };
        for weighted in &pod.company {
            let terms = std::slice::from_ref(&weighted.term);
            add_score(
                self.matching_pods(cluster, &weighted.term.topology, terms),
                weighted.weight,
            );
        }
        self.existing_weighted_terms.for_each_matching(
            pod,
            cluster,
            &mut self.topology,
            &mut add_score,
        );
        self.pending_scores = pending_scores;
        !self.pending_scores.is_empty()
    }

    fn score(&mut self, _: &PodInfo, _: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        // Drop the pending scores: they share data with the counts, which the next update would
        // otherwise have to copy.
        for pending_score in self.pending_scores.drain(..) {
            pending_score.apply(nodes, out, &mut self.scratch);
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        let (min, max) = min_max(out.iter().copied());
        rescale(out, (min, max), |score| match max - min {
            0 => 0,
            range => (100.0 * ((score - min) as f64 / range as f64)) as i64,
        });
    }
}
