use crate::{Event, NodeId, NodeSet, PodInfo, PodUid, Rejection, Remedy, Snapshot};
use std::{fmt::Debug, sync::Arc};

/// What a plugin's answer for a node depends on, beside what the pod [asks of nodes](PodInfo::is_equivalent_to). The less it is, the longer it is kept.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// On what the nodes say about themselves.
    Node,
    /// On what this node says, and on the pods that are there.
    Load,
    /// On anything: it is asked for every pod.
    #[default]
    Cluster,
}

/// Takes nodes away from a pod.
///
/// One call a pod, over all nodes at once: a plugin reads whole columns, and the cost of the call does not grow with the cluster. For a rule that
/// looks at one node at a time write a [`NodeFilter`](crate::NodeFilter) and wrap it in [`PerNodeFilter`](crate::PerNodeFilter).
pub trait FilterPlugin: Debug + Send {
    /// As people know it; it stands in every refusal.
    fn name(&self) -> &'static str;

    /// What its answers depend on.
    fn scope(&self) -> Scope {
        Scope::Cluster
    }

    /// Looks at the pod before any node. Called once for each pod, before [`filter`](Self::filter), which may find here what was worked out.
    fn prepare(&mut self, _pod: &PodInfo, _cluster: &Snapshot) -> PreFilterResult {
        PreFilterResult::Filter
    }

    /// Takes out of `nodes` those that will not do, and tells `why`. May be called several times after one [`prepare`](Self::prepare), with
    /// other nodes of the same cluster.
    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    );

    /// Whether the pod fits on `node` once the pods `gone` have left it, as far as this plugin is concerned. `None`: it must be tried on a fork of
    /// the cluster, which takes much longer.
    fn fits_without(
        &self,
        _pod: &PodInfo,
        _cluster: &Snapshot,
        _node: NodeId,
        _gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        None
    }

    /// What would get the pod past this plugin on a node that it refuses. For people.
    fn remedies(&self, _pod: &PodInfo, _cluster: &Snapshot, _node: NodeId) -> Vec<Remedy> {
        vec![]
    }

    /// Writes down in `cluster` what follows for this plugin from `pod` running on `node`, beside what is counted anyway.
    fn reserve(&mut self, _pod: &PodInfo, _node: NodeId, _cluster: &mut Snapshot) {}

    /// Takes [`reserve`](Self::reserve) back.
    fn release(&mut self, _pod: &PodUid, _node: NodeId, _cluster: &mut Snapshot) {}

    /// Whether `event` may undo a refusal of this plugin's. Yes in vain costs an attempt; a wrong no leaves the pod waiting.
    fn may_help(&self, _pod: &PodInfo, _event: &Event) -> bool {
        true
    }
}

/// What a plugin knows of a pod before it sees a node.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum PreFilterResult {
    /// It will look at the nodes.
    Filter,
    /// It has nothing to say about this pod.
    Skip,
    /// No other nodes than these need be looked at, and it will look at them.
    Only(NodeSet),
    /// No node will do, for a reason that lies in the pod.
    Refuse(String),
}

impl<P: FilterPlugin + ?Sized> FilterPlugin for Box<P> {
    fn name(&self) -> &'static str {
        (**self).name()
    }
    fn scope(&self) -> Scope {
        (**self).scope()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        (**self).prepare(pod, cluster)
    }
    fn fits_without(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        node: NodeId,
        gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        (**self).fits_without(pod, cluster, node, gone)
    }
    fn filter(&mut self, p: &PodInfo, c: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        (**self).filter(p, c, nodes, why);
    }
    fn remedies(&self, pod: &PodInfo, cluster: &Snapshot, node: NodeId) -> Vec<Remedy> {
        (**self).remedies(pod, cluster, node)
    }
    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        (**self).reserve(pod, node, cluster);
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        (**self).release(pod, node, cluster);
    }
    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        (**self).may_help(pod, event)
    }
}

/// Gives points to the nodes that are left.
pub trait ScorePlugin: Debug + Send {
    /// As people know it.
    fn name(&self) -> &'static str;

    /// What its points depend on, before [`normalize`](Self::normalize).
    fn scope(&self) -> Scope {
        Scope::Cluster
    }

    /// Whether a node's points are the same whatever other nodes there are: then [`normalize`](Self::normalize) changes nothing.
    fn stands_alone(&self) -> bool {
        false
    }

    /// Looks at the pod first; `false` when it has no opinion on it, and then adds nothing. Called once before [`score`](Self::score).
    fn prepare(&mut self, _pod: &PodInfo, _cluster: &Snapshot) -> bool {
        true
    }

    /// Writes the points of `nodes[i]` to `out[i]`, which is 0 before; `nodes` ascend. From 0 to 100 once [`normalize`](Self::normalize)d.
    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]);

    /// Brings the points of all nodes to the scale from 0 to 100.
    fn normalize(&self, _out: &mut [i64]) {}
}

impl<P: ScorePlugin + ?Sized> ScorePlugin for Box<P> {
    fn name(&self) -> &'static str {
        (**self).name()
    }
    fn scope(&self) -> Scope {
        (**self).scope()
    }
    fn stands_alone(&self) -> bool {
        (**self).stands_alone()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        (**self).prepare(pod, cluster)
    }
    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        (**self).score(pod, cluster, nodes, out);
    }
    fn normalize(&self, out: &mut [i64]) {
        (**self).normalize(out);
    }
}
