//! The node label index, and selector evaluation over all nodes.

use crate::{NodeId, NodeInfo, NodeSelector, NodeSet, NodeTerm, Operator, Requirement, Snapshot};
use std::{collections::BTreeMap, sync::Arc};

/// An index of nodes by label, so that evaluating a selector does not visit every node.
#[derive(Clone, Debug, Default)]
pub struct NodeLabelIndex(BTreeMap<Arc<str>, BTreeMap<Arc<str>, Vec<NodeId>>>);

impl NodeLabelIndex {
    pub(super) fn add(&mut self, id: NodeId, node: &NodeInfo) {
        for (key, value) in node.labels.iter() {
            let values = self.0.entry(key.clone()).or_default();
            let nodes = values.entry(value.clone()).or_default();
            if let Err(at) = nodes.binary_search(&id) {
                nodes.insert(at, id);
            }
        }
    }

    pub(super) fn remove(&mut self, id: NodeId, node: &NodeInfo) {
        for (key, value) in node.labels.iter() {
            let Some(values) = self.0.get_mut(key) else {
                continue;
            };
            if let Some(nodes) = values.get_mut(value) {
                if let Ok(at) = nodes.binary_search(&id) {
                    nodes.remove(at);
                }
                if nodes.is_empty() {
                    values.remove(value);
                }
            }
            if values.is_empty() {
                self.0.remove(key);
            }
        }
    }

    /// Returns each value of the label `key` with the nodes that have it, in ascending order.
    pub fn values(&self, key: &str) -> impl Iterator<Item = (&Arc<str>, &[NodeId])> {
        let values = self.0.get(key).into_iter().flatten();
        values.map(|(value, nodes)| (value, &nodes[..]))
    }

    /// Returns the nodes with the label `key=value`, in ascending order.
    pub fn nodes(&self, key: &str, value: &str) -> &[NodeId] {
        self.0
            .get(key)
            .and_then(|values| values.get(value))
            .map_or(&[], |nodes| &nodes[..])
    }

    fn matching(&self, r: &Requirement, all: &NodeSet) -> NodeSet {
        if !r.is_valid() {
            return NodeSet::default();
        }
        let values = self.values(&r.key);
        let set = match r.operator {
            Operator::In | Operator::NotIn => {
                let nodes = r.values.iter().flat_map(|v| self.nodes(&r.key, v));
                nodes.copied().collect::<NodeSet>()
            }
            Operator::Exists | Operator::DoesNotExist => {
                values.flat_map(|(_, nodes)| nodes).copied().collect()
            }
            Operator::Gt | Operator::Lt => {
                let some = values.filter(|(value, _)| r.matches_value(Some(value)));
                some.flat_map(|(_, nodes)| nodes).copied().collect()
            }
        };
        match r.operator {
            Operator::NotIn | Operator::DoesNotExist => {
                let mut rest = all.clone();
                rest.subtract(&set);
                rest
            }
            _ => set,
        }
    }
}

impl Snapshot {
    /// Returns the nodes that match `selector`.
    pub fn select(&self, selector: &NodeSelector) -> NodeSet {
        let mut set = self.nodes().clone();
        for (key, value) in &selector.labels {
            let labelled = self.labels().nodes(key, value).iter().copied();
            set.intersect(&labelled.collect());
        }
        if let Some(terms) = &selector.any {
            let mut any = NodeSet::default();
            for term in terms {
                any.union(&self.select_term(term));
            }
            set.intersect(&any);
        }
        set
    }

    /// Returns the nodes that match `term`. An empty term matches none.
    pub fn select_term(&self, term: &NodeTerm) -> NodeSet {
        if term.labels.is_empty() && term.names.is_empty() {
            return NodeSet::default();
        }
        let mut set = self.nodes().clone();
        for requirement in &term.labels {
            set.intersect(&self.labels().matching(requirement, self.nodes()));
        }
        for requirement in &term.names {
            let named = requirement.values.iter().filter_map(|n| self.node(n));
            match (requirement.operator, requirement.values.len()) {
                (Operator::In, 1) => set.intersect(&named.collect()),
                (Operator::NotIn, 1) => set.subtract(&named.collect()),
                _ => set.clear(),
            }
        }
        set
    }
}
