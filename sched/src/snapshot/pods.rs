//! The pods of each node, with Bloom filters that let a label query skip most of them.

use super::Snapshot;
use crate::{NodeId, PodInfo, PodSelector};
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

/// The pods of one node, each with its [`LabelBloom`].
#[derive(Clone, Debug, Default)]
pub(super) struct NodePods {
    pods: Vec<Arc<PodInfo>>,
    blooms: Vec<LabelBloom>,
    /// The lowest priority of the pods, which lets a preemption skip the node.
    lowest_priority: Option<i32>,
}

impl NodePods {
    pub(super) fn push(&mut self, pod: Arc<PodInfo>) {
        let lowest = self.lowest_priority.get_or_insert(pod.priority);
        *lowest = pod.priority.min(*lowest);
        self.blooms.push(LabelBloom::of(&pod));
        self.pods.push(pod);
    }

    pub(super) fn swap_remove(&mut self, at: usize) -> Arc<PodInfo> {
        self.blooms.swap_remove(at);
        let pod = self.pods.swap_remove(at);

        let priorities = || self.pods.iter().map(|other| other.priority);
        if self.lowest_priority == Some(pod.priority) && priorities().all(|p| p > pod.priority) {
            self.lowest_priority = priorities().min();
        }
        pod
    }
}

impl std::ops::Deref for NodePods {
    type Target = [Arc<PodInfo>];

    fn deref(&self) -> &Self::Target {
        &self.pods
    }
}

/// A Bloom filter of label key-value pairs.
#[derive(Copy, Clone, Debug)]
pub(crate) struct LabelBloom(u64);

impl LabelBloom {
    pub(crate) fn of(pod: &PodInfo) -> Self {
        Self::new(pod.labels.iter())
    }

    /// Returns the filter of the labels that a pod must have to match all `selectors`.
    pub(crate) fn required<'a>(selectors: impl IntoIterator<Item = &'a PodSelector>) -> Self {
        Self::new(selectors.into_iter().flat_map(PodSelector::required_labels))
    }

    /// Returns `false` if some label of `other` is definitely absent.
    pub(crate) fn may_contain(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    fn new<'a>(labels: impl Iterator<Item = (&'a Arc<str>, &'a Arc<str>)>) -> Self {
        Self(labels.fold(0, |bits, (key, value)| {
            let mut hasher = DefaultHasher::new();
            (key, value).hash(&mut hasher);
            let hash = hasher.finish().to_le_bytes();
            // Four bits per label minimize false positives at about ten labels per pod.
            hash[..4]
                .iter()
                .fold(bits, |bits, byte| bits | 1 << (byte % 64))
        }))
    }
}

impl Snapshot {
    /// Returns whether a pod on `node` has a lower priority than `priority`.
    pub(crate) fn has_pod_below(&self, node: NodeId, priority: i32) -> bool {
        let pods = self.state.pods.get(node.index());
        let lowest = pods.and_then(|pods| pods.lowest_priority);
        lowest.is_some_and(|lowest| lowest < priority)
    }

    /// Returns all pods that have `labels`, plus a few false positives, each with its node.
    pub(crate) fn pods_that_may_have(&self, labels: LabelBloom) -> Vec<(&PodInfo, NodeId)> {
        let mut found = vec![];
        for (node, node_pods) in (0..).map(NodeId).zip(self.state.pods.iter()) {
            for (bloom, pod) in node_pods.blooms.iter().zip(&node_pods.pods) {
                if bloom.may_contain(labels) {
                    found.push((&**pod, node));
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeInfo, Operator, PodUid, Requirement};

    #[test]
    fn lowest_priority_rises_when_its_last_pod_leaves() {
        let mut cluster = Snapshot::default();
        let node = cluster.set_node(NodeInfo::new("n"));
        for (name, priority) in [("a", 5), ("b", 1), ("c", 1)] {
            cluster.place(&PodInfo::new(name).with_priority(priority).into(), node);
        }
        for (name, lowest) in [("b", 1), ("c", 1), ("a", 5)] {
            assert!(!cluster.has_pod_below(node, lowest));
            assert!(cluster.has_pod_below(node, lowest + 1));
            cluster.remove_pod(&PodUid(name.into()), node);
        }
        assert!(!cluster.has_pod_below(node, i32::MAX));
    }

    #[test]
    fn bloom_filter_finds_all_matching_pods_and_skips_most_others() {
        let mut cluster = Snapshot::default();
        let node = cluster.set_node(NodeInfo::new("n"));
        for n in 0..1_000 {
            let pod = PodInfo::new(n.to_string()).with_label("app", (n % 100).to_string());
            cluster.place(&pod.with_label("tier", "web").into(), node);
        }
        cluster.remove_pod(&PodUid("7".into()), node);
        for (operator, values, matching, max_found) in [
            (Operator::In, &["7"][..], 9, 50),
            (Operator::In, &["99"], 10, 50),
            (Operator::In, &["1", "2"], 20, 999),
            (Operator::NotIn, &["7"], 990, 999),
        ] {
            let selector = PodSelector::new([Requirement::new("app", operator, values.to_vec())]);
            let mut found = cluster.pods_that_may_have(LabelBloom::required([&selector]));
            assert!(found.len() <= max_found, "{selector:?}");
            found.retain(|(pod, _)| selector.matches(&pod.labels));
            assert_eq!(found.len(), matching, "{selector:?}");
        }
    }
}
