//! The labels that placed pods have, which spares a new workload the search for its pods.

use crate::{NodeId, PodInfo, PodSelector, Snapshot};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The number of pods that searches visit before the labels are counted. Below that, keeping the
/// counts would cost more than it saves.
const MIN_SEARCHED_PODS: i64 = 20_000;
/// The number of searches that cost about as much as counting the labels of all pods.
const SEARCHES_PER_COUNT: usize = 100;

/// The number of placed pods with each label, which is kept only once searches are frequent.
#[derive(Debug, Default)]
pub(super) struct LabelCounts {
    /// Keyed by the hash of namespace, key and value. A collision only causes a search.
    counts: Option<BTreeMap<u64, i64>>,
    searches: usize,
}

impl LabelCounts {
    /// Records that `pod` was placed (1) or has left (-1).
    pub(super) fn add(&mut self, pod: &PodInfo, sign: i64) {
        let Some(counts) = &mut self.counts else {
            return;
        };
        for (key, value) in pod.labels.iter() {
            let label = hash(&pod.namespace, key, value);
            let count = counts.entry(label).or_default();
            *count += sign;
            if *count == 0 {
                counts.remove(&label);
            }
        }
    }

    /// Returns `false` if no pod in `namespace` matches. All changes that led to `cluster` must
    /// have been [added](Self::add).
    pub(super) fn may_match(
        &mut self,
        namespace: &str,
        pods: &PodSelector,
        cluster: &Snapshot,
    ) -> bool {
        self.searches += 1;
        if self.counts.is_none()
            && self.searches > SEARCHES_PER_COUNT
            && cluster.pod_counts().requested.iter().sum::<i64>() >= MIN_SEARCHED_PODS
        {
            self.count(cluster);
        }

        let Some(counts) = &self.counts else {
            return true;
        };
        let mut required = pods.required_labels();
        required.all(|(key, value)| counts.contains_key(&hash(namespace, key, value)))
    }

    fn count(&mut self, cluster: &Snapshot) {
        self.counts = Some(BTreeMap::new());
        for node in (0..).map(NodeId).take(cluster.slots()) {
            cluster.pods(node).iter().for_each(|pod| self.add(pod, 1));
        }
    }
}

fn hash(namespace: &str, key: &str, value: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (namespace, key, value).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeInfo, Operator, Requirement};

    #[test]
    fn frequent_searches_in_a_large_cluster_are_skipped_only_for_absent_labels() {
        let pod = |app: &str| {
            PodInfo::new(app)
                .with_namespace("shop")
                .with_label("app", app)
        };
        let mut cluster = Snapshot::default();
        let node = cluster.set_node(NodeInfo::new("n"));
        let web = pod("web").into();
        (0..MIN_SEARCHED_PODS).for_each(|_| cluster.place(&web, node));
        let may_match = |counts: &mut LabelCounts, namespace: &str, app: &str| {
            let selector = PodSelector::new([Requirement::new("app", Operator::In, [app])]);
            counts.may_match(namespace, &selector, &cluster)
        };

        let mut counts = LabelCounts::default();
        assert!((0..SEARCHES_PER_COUNT).all(|_| may_match(&mut counts, "shop", "db")));
        assert!(!may_match(&mut counts, "shop", "db"));
        assert!(!may_match(&mut counts, "other", "web"));
        assert!(may_match(&mut counts, "shop", "web"));

        for (sign, is_present) in [(1, true), (1, true), (-1, true), (-1, false)] {
            counts.add(&pod("db"), sign);
            assert_eq!(may_match(&mut counts, "shop", "db"), is_present);
        }
    }
}
