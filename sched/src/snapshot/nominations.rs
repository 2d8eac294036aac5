//! Nominated pods: preemptors for which capacity is held while their victims terminate.
//!
//! Source: `pkg/scheduler/backend/queue/nominator.go`.

use super::{Change, Snapshot};
use crate::{NodeId, NodeSet, PodInfo, PodUid};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Debug, Default)]
pub(super) struct Nominations {
    node_of: BTreeMap<PodUid, NodeId>,
    /// The nominated pods, sorted by node and then by UID.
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
    /// Nominates `pod` to `node`, which holds capacity for it while its victims terminate. `None`
    /// clears the nomination.
    ///
    /// ```
    /// use luthier_sched::{NodeInfo, PodInfo, Snapshot};
    ///
    /// let mut cluster = Snapshot::default();
    /// let node = cluster.set_node(NodeInfo::new("a"));
    /// cluster.nominate(&PodInfo::new("urgent").with_priority(10).into(), Some(node));
    /// assert_eq!(cluster.competing_nominees(&PodInfo::new("batch"), node).count(), 1);
    /// ```
    pub fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<NodeId>) {
        let before = self.nomination(&pod.uid);
        if before == node {
            return;
        }
        self.record_change(Change::Nominations);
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

    /// Returns the node to which a pod is nominated.
    pub fn nomination(&self, pod: &PodUid) -> Option<NodeId> {
        self.state.nominated.node_of.get(pod).copied()
    }

    /// Returns the pods that are nominated to `node`, in UID order.
    pub fn nominees(&self, node: NodeId) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.state.nominated.on(node)
    }

    /// Returns the other pods nominated to `node` whose priority is at least that of `pod`.
    pub fn competing_nominees(
        &self,
        pod: &PodInfo,
        node: NodeId,
    ) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.nominees(node)
            .filter(|nominee| nominee.priority >= pod.priority && nominee.uid != pod.uid)
    }

    /// Returns the `nodes` on which `pod` has [`competing_nominees`](Self::competing_nominees).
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
