use super::normalize::up_to_100;
use crate::{
    Event, FilterPlugin, NodeId, NodeSelector, NodeSet, NodeTerm, Operator, PodInfo,
    PreFilterResult, PreferredNodeTerm, Reason, Rejection, Remedy, Resolution, Scope, ScorePlugin,
    Snapshot,
};
use std::{collections::BTreeSet, sync::Arc};

/// Keeps a pod on the nodes that its selector names, and prefers those that it would rather run on.
#[derive(Debug, Default)]
pub struct NodeAffinity {
    selected: NodeSet,
    /// Holds for every pod, beside its own.
    added: Option<NodeSelector>,
    added_preferred: Vec<PreferredNodeTerm>,
}

impl NodeAffinity {
    /// Asks more of every node than the pods do.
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

const ENFORCED: Reason = Reason::fixed(
    "node(s) didn't match scheduler-enforced node affinity",
    Resolution::None,
);

/// The only names that `terms` can match; `None` when one of them says nothing about names.
fn names(terms: &[NodeTerm]) -> Option<BTreeSet<&Arc<str>>> {
    let mut all = BTreeSet::new();
    for term in terms {
        let mut lists = term.names.iter().filter(|r| r.operator == Operator::In);
        let mut here: BTreeSet<_> = lists.next()?.values.iter().collect();
        for list in lists {
            here.retain(|name| list.values.contains(name));
        }
        all.extend(here);
    }
    Some(all)
}

impl FilterPlugin for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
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
            let mut others = nodes.clone();
            others.subtract(&cluster.select(added));
            why.refuse("NodeAffinity", &ENFORCED, &others);
            nodes.subtract(&others);
        }
        let mut others = nodes.clone();
        others.subtract(&self.selected);
        why.refuse("NodeAffinity", &REASON, &others);
        nodes.subtract(&others);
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
                let opened = !matches(old) || !added(old);
                added(new) && matches(new) && opened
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
