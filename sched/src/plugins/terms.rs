//! What pods that are there say of others, found by the pods that they mean.

use super::{domains::Topology, presence::Presence};
use crate::{AffinityTerm, LabelMap, NodeId, NodeSet, PodInfo, Snapshot};
use std::{collections::BTreeMap, sync::Arc};

/// Whether `term` means `pod`.
pub(super) fn means(term: &AffinityTerm, pod: &PodInfo, cluster: &Snapshot) -> bool {
    let by_labels = || {
        let wanted = term.namespace_labels.as_ref();
        wanted.is_some_and(|selector| {
            let labels = cluster.namespace(&pod.namespace);
            selector.is_empty() || labels.is_some_and(|labels| selector.matches(labels))
        })
    };
    term.pods.matches(&pod.labels) && (term.namespaces.contains(&pod.namespace) || by_labels())
}

/// A label with its value.
type Label = (Arc<str>, Arc<str>);

/// A label that every pod has which `term` means, if it asks for one.
fn handle(term: &AffinityTerm) -> Option<Label> {
    let (key, value) = term.pods.required_labels().next()?;
    Some((key.clone(), value.clone()))
}

/// Terms of pods that are there, each once however many pods have it, and where those are. `W` is what else tells terms apart.
#[derive(Debug)]
pub(super) struct Terms<W>(BTreeMap<Option<Label>, Vec<Entry<W>>>);

#[derive(Debug)]
struct Entry<W> {
    term: AffinityTerm,
    with: W,
    there: Presence,
}

impl<W> Default for Terms<W> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<W: PartialEq + Copy> Terms<W> {
    /// So many pods more with that term are on a node, or fewer.
    pub(super) fn add(&mut self, term: &AffinityTerm, with: W, node: NodeId, pods: i64) {
        let handle = handle(term);
        let all = self.0.entry(handle.clone()).or_default();
        let same = |e: &Entry<W>| e.with == with && e.term == *term;
        let at = all.iter().position(same).unwrap_or_else(|| {
            all.push(Entry {
                term: term.clone(),
                with,
                there: Presence::new(&term.topology),
            });
            all.len() - 1
        });
        all[at].there.add(node, pods);
        if all[at].there.is_empty() {
            all.swap_remove(at);
            if all.is_empty() {
                self.0.remove(&handle);
            }
        }
    }

    /// Calls `each` for the terms that mean `pod`.
    pub(super) fn about(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        topology: &mut Topology,
        mut each: impl FnMut(&Presence, W),
    ) {
        if self.0.is_empty() {
            return;
        }
        let labels: &LabelMap = &pod.labels;
        let handles = labels.iter().map(|(k, v)| Some((k.clone(), v.clone())));
        for handle in handles.chain([None]) {
            for entry in self.0.get_mut(&handle).into_iter().flatten() {
                if means(&entry.term, pod, cluster) {
                    entry.there.refresh(cluster, topology);
                    each(&entry.there, entry.with);
                }
            }
        }
    }

    /// The nodes near pods whose terms mean `pod`.
    pub(super) fn near(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        topology: &mut Topology,
    ) -> NodeSet {
        let mut near = NodeSet::default();
        self.about(pod, cluster, topology, |there, _| near.union(there.near()));
        near
    }
}
