//! Room that is kept for pods while their victims end.

use super::{Change, Snapshot};
use crate::{NodeId, NodeSet, PodInfo, PodUid};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Debug, Default)]
pub(super) struct Nominations {
    node_of: BTreeMap<PodUid, NodeId>,
    /// Sorted by node, then by uid.
    by_node: Vec<(NodeId, Arc<PodInfo>)>,
    nodes: NodeSet,
}

impl Nominations {
    fn position(&self, node: NodeId, pod: &PodUid) -> usize {
        self.by_node
            .partition_point(|(n, p)| (*n, &p.uid) < (node, pod))
    }

    fn on(&self, node: NodeId) -> impl Iterator<Item = &Arc<PodInfo>> {
        let from = &self.by_node[self.by_node.partition_point(|(n, _)| *n < node)..];
        from.iter()
            .map_while(move |(n, pod)| (*n == node).then_some(pod))
    }
}

impl Snapshot {
    /// Keeps room on `node` for a pod that waits for others to end there, or no longer.
    pub fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<NodeId>) {
        let before = self.nomination(&pod.uid);
        if before == node {
            return;
        }
        self.changed(Change::Nominations);
        let all = Arc::make_mut(&mut self.state.nominated);
        if let Some(old) = all.node_of.remove(&pod.uid) {
            all.by_node.remove(all.position(old, &pod.uid));
            if all.on(old).next().is_none() {
                all.nodes.remove(old);
            }
        }
        if let Some(node) = node {
            all.node_of.insert(pod.uid.clone(), node);
            all.by_node
                .insert(all.position(node, &pod.uid), (node, pod.clone()));
            all.nodes.insert(node);
        }
        before.into_iter().for_each(|n| self.free_if_unused(n));
    }

    /// The node on which room is kept for a pod.
    pub fn nomination(&self, pod: &PodUid) -> Option<NodeId> {
        self.state.nominated.node_of.get(pod).copied()
    }

    /// The pods for which room is kept on a node, by uid.
    pub fn nominees(&self, node: NodeId) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.state.nominated.on(node)
    }

    /// The nominees of a node to which `pod` must yield: those that are no less important.
    pub fn competing_nominees(
        &self,
        pod: &PodInfo,
        node: NodeId,
    ) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.nominees(node)
            .filter(|rival| rival.priority >= pod.priority && rival.uid != pod.uid)
    }

    /// Those of `nodes` on which `pod` has [`competing_nominees`](Self::competing_nominees).
    pub fn contested(&self, pod: &PodInfo, nodes: &NodeSet) -> NodeSet {
        if self.state.nominated.by_node.is_empty() {
            return NodeSet::default();
        }
        let mut nominated = self.state.nominated.nodes.clone();
        nominated.intersect(nodes);
        nominated
            .iter()
            .filter(|node| self.competing_nominees(pod, *node).next().is_some())
            .collect()
    }
}
