//! An index of the affinity terms of existing pods, searched by the labels of an incoming pod.

use super::{domains::DomainCache, matching_pods::MatchingPods};
use crate::{AffinityTerm, LabelMap, NodeId, NodeSet, PodInfo, Snapshot};
use std::{collections::BTreeMap, sync::Arc};

/// Returns whether `term` matches `pod`.
pub(super) fn term_matches(term: &AffinityTerm, pod: &PodInfo, cluster: &Snapshot) -> bool {
    let by_labels = || {
        let wanted = term.namespace_labels.as_ref();
        wanted.is_some_and(|selector| {
            let labels = cluster.namespace(&pod.namespace);
            selector.is_empty() || labels.is_some_and(|labels| selector.matches(labels))
        })
    };
    term.pods.matches(&pod.labels) && (term.namespaces.contains(&pod.namespace) || by_labels())
}

/// A label's key and value.
type Label = (Arc<str>, Arc<str>);

/// Returns a label that every pod matched by `term` must have, if there is one.
fn index_key(term: &AffinityTerm) -> Option<Label> {
    let (key, value) = term.pods.required_labels().next()?;
    Some((key.clone(), value.clone()))
}

/// The distinct terms of existing pods, each with the locations of the pods that have it. `W` is a
/// weight, or `()` for terms without one.
#[derive(Debug)]
pub(super) struct TermIndex<W>(BTreeMap<Option<Label>, Vec<Entry<W>>>);

#[derive(Debug)]
struct Entry<W> {
    term: AffinityTerm,
    weight: W,
    owners: MatchingPods,
}

impl<W> Default for TermIndex<W> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<W: PartialEq + Copy> TermIndex<W> {
    /// Adds `pods`, which may be negative, to the number of pods on `node` that have this term.
    pub(super) fn add(&mut self, term: &AffinityTerm, weight: W, node: NodeId, pods: i64) {
        let index_key = index_key(term);
        let all = self.0.entry(index_key.clone()).or_default();
        let same = |e: &Entry<W>| e.weight == weight && e.term == *term;
        let at = all.iter().position(same).unwrap_or_else(|| {
            all.push(Entry {
                term: term.clone(),
                weight,
                owners: MatchingPods::new(&term.topology),
            });
            all.len() - 1
        });
        all[at].owners.add(node, pods);
        if all[at].owners.is_empty() {
            all.swap_remove(at);
            if all.is_empty() {
                self.0.remove(&index_key);
            }
        }
    }

    /// Calls `visit` for each term that matches `pod`.
    pub(super) fn for_each_matching(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        topology: &mut DomainCache,
        mut visit: impl FnMut(&MatchingPods, W),
    ) {
        if self.0.is_empty() {
            return;
        }
        let labels: &LabelMap = &pod.labels;
        let index_keys = labels.iter().map(|(k, v)| Some((k.clone(), v.clone())));
        for index_key in index_keys.chain([None]) {
            for entry in self.0.get_mut(&index_key).into_iter().flatten() {
                if term_matches(&entry.term, pod, cluster) {
                    entry.owners.refresh(cluster, topology);
                    visit(&entry.owners, entry.weight);
                }
            }
        }
    }

    /// Returns the nodes that share a domain with a pod whose term matches `pod`.
    pub(super) fn colocated_nodes(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        topology: &mut DomainCache,
    ) -> NodeSet {
        let mut near = NodeSet::default();
        self.for_each_matching(pod, cluster, topology, |owners, _| {
            near.union(owners.colocated_nodes());
        });
        near
    }
}
