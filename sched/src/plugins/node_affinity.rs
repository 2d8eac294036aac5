//! Source: `pkg/scheduler/framework/plugins/nodeaffinity/node_affinity.go`.

use super::normalize::up_to_100;
use crate::{
    Event, FilterPlugin, NodeId, NodeSelector, NodeSet, NodeTerm, Operator, PodInfo,
    PreFilterResult, PreferredNodeTerm, Reason, Rejection, Remedy, Resolution, Scope, ScorePlugin,
    Snapshot,
};
use std::{collections::BTreeSet, sync::Arc};

/// A plugin that enforces a pod's node selector and required node affinity, and scores its
/// preferred node affinity.
#[derive(Debug, Default)]
pub struct NodeAffinity {
    selected: NodeSet,
    /// Node affinity that applies to every pod in addition to its own.
    added: Option<NodeSelector>,
    added_preferred: Vec<PreferredNodeTerm>,
}

impl NodeAffinity {
    /// Adds node affinity that applies to every pod, like kube-scheduler's `addedAffinity`.
    pub fn with_added(
        mut self,
        required: Option<NodeSelector>,
        preferred: impl IntoIterator<Item = PreferredNodeTerm>,
    ) -> Self {
        self.added = required;
        self.added_preferred.extend(preferred);
        self
    }
}

const REASON: Reason = Reason::fixed(
    "node(s) didn't match Pod's node affinity/selector",
    Resolution::None,
);

const ADDED_AFFINITY_MISMATCH: Reason = Reason::fixed(
    "node(s) didn't match scheduler-enforced node affinity",
    Resolution::None,
);

/// Returns the only node names that `terms` can match, or `None` if a term does not restrict names.
fn names(terms: &[NodeTerm]) -> Option<BTreeSet<&Arc<str>>> {
    let mut all = BTreeSet::new();
    for term in terms {
        let mut lists = term.names.iter().filter(|r| r.operator == Operator::In);
        let mut term_names: BTreeSet<_> = lists.next()?.values.iter().collect();
        for list in lists {
            term_names.retain(|name| list.values.contains(name));
        }
        all.extend(term_names);
    }
    Some(all)
}

impl FilterPlugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        let Some(selector) = &pod.selector else {
            self.selected = cluster.nodes().clone();
            return match self.added {
                Some(_) => PreFilterResult::Filter,
                None => PreFilterResult::Skip,
            };
        };
        self.selected = cluster.select(selector);
        let terms = selector.any.as_deref().unwrap_or_default();
        match names(terms) {
            Some(_) if terms.is_empty() => PreFilterResult::Filter,
            Some(names) if names.is_empty() => {
                PreFilterResult::Refuse("pod affinity terms conflict".into())
            }
            Some(names) => {
                PreFilterResult::Only(names.iter().filter_map(|name| cluster.node(name)).collect())
            }
            None => PreFilterResult::Filter,
        }
    }

    fn filter(
        &mut self,
        _pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        if let Some(added) = &self.added {
            let mut rejected = nodes.clone();
            rejected.subtract(&cluster.select(added));
            why.refuse("NodeAffinity", &ADDED_AFFINITY_MISMATCH, &rejected);
            nodes.subtract(&rejected);
        }
        let mut rejected = nodes.clone();
        rejected.subtract(&self.selected);
        why.refuse("NodeAffinity", &REASON, &rejected);
        nodes.subtract(&rejected);
    }

    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        let Some(info) = cluster.info(node) else {
            return vec![];
        };
        let selectors = pod.selector.iter().chain(&self.added);
        let unmet = selectors.flat_map(|selector| selector.unmet(info));
        unmet.map(Remedy::Label).collect()
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        let selector = pod.selector.as_ref();
        let added = |node| self.added.as_ref().is_none_or(|s| s.matches(node));
        let matches = |node| selector.is_none_or(|s| s.matches(node));
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(node) => added(node) && matches(node),
            Event::NodeChanged { old, new } => {
                let did_not_match = !matches(old) || !added(old);
                added(new) && matches(new) && did_not_match
            }
            Event::Changed { old } => old.selector != pod.selector,
            _ => false,
        }
    }
}

impl ScorePlugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn prepare(&mut self, pod: &PodInfo, _cluster: &Snapshot) -> bool {
        !(pod.preferred.is_empty() && self.added_preferred.is_empty())
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        for preferred in pod.preferred.iter().chain(&self.added_preferred) {
            let matching = cluster.select_term(&preferred.term);
            for (out, node) in out.iter_mut().zip(nodes) {
                if matching.contains(*node) {
                    *out += preferred.weight;
                }
            }
        }
    }

    fn normalize(&self, out: &mut [i64]) {
        up_to_100(out);
    }
}
