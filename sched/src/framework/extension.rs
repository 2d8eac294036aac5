//! The plugin traits: the framework's extension points.

use crate::{Event, NodeId, NodeSet, PodInfo, PodUid, Rejection, Remedy, Snapshot};
use std::{fmt::Debug, sync::Arc};

/// The cluster state that a plugin's result for a node depends on.
///
/// Results with a narrower scope are cached for longer, and shared between
/// [equivalent](PodInfo::is_equivalent_to) pods.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// The [`NodeInfo`](crate::NodeInfo) of the nodes.
    Node,
    /// The [`NodeInfo`](crate::NodeInfo) of this node and the pods on it.
    Load,
    /// Any state. The plugin is called for every pod.
    #[default]
    Cluster,
}

/// A plugin for the PreFilter, Filter and Reserve extension points.
///
/// It is called once per pod with all nodes, so it can read whole columns and the number of calls
/// does not grow with the cluster. To evaluate one node at a time, implement
/// [`NodeFilter`](crate::NodeFilter) and wrap it in [`PerNodeFilter`](crate::PerNodeFilter).
///
/// ```
/// use luthier_sched::*;
///
/// #[derive(Debug)]
/// struct SsdOnly;
///
/// impl FilterPlugin for SsdOnly {
///     fn name(&self) -> &'static str { "SsdOnly" }
///
///     fn filter(&mut self, _: &PodInfo, c: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
///         let mut rejected = nodes.clone();
///         rejected.subtract(&c.select(&NodeSelector::label("disk", "ssd")));
///         let reason = Reason::fixed("node(s) had no SSD", Resolution::None);
///         why.refuse("SsdOnly", &reason, &rejected);
///         nodes.subtract(&rejected);
///     }
/// }
///
/// let mut cluster = Snapshot::default();
/// cluster.set_node(NodeInfo::new("a"));
/// let mut scheduler = Framework::default().filter(SsdOnly);
/// let rejection = scheduler.feasible(&PodInfo::new("db"), &cluster).unwrap_err();
/// assert_eq!(rejection.to_string(), "0/1 nodes are available: 1 node(s) had no SSD.");
/// ```
pub trait FilterPlugin: Debug + Send {
    /// Returns the plugin's name, which is recorded with every rejection.
    fn name(&self) -> &'static str;

    /// Returns the cluster state that the plugin's results depend on.
    fn scope(&self) -> Scope {
        Scope::Cluster
    }

    /// Returns whether the results may depend on the [annotations](PodInfo::annotations) of the pod
    /// that is being scheduled. If so, only pods with equal annotations share cached results.
    fn reads_annotations(&self) -> bool {
        true
    }

    /// Runs PreFilter. Called for each pod before [`filter`](Self::filter), which may use the state
    /// computed here.
    #[doc(alias = "pre_filter")]
    fn prepare(&mut self, _pod: &PodInfo, _cluster: &Snapshot) -> PreFilterResult {
        PreFilterResult::Filter
    }

    /// Removes the infeasible nodes from `nodes` and records the reasons in `why`.
    ///
    /// May be called several times after one [`prepare`](Self::prepare), with different nodes of
    /// the same snapshot.
    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    );

    /// Returns whether the pod would pass this plugin on `node` once the given pods are removed
    /// from it.
    ///
    /// `None` makes the framework run the filters on a fork of the snapshot, which is much slower.
    fn fits_without(
        &self,
        _pod: &PodInfo,
        _cluster: &Snapshot,
        _node: NodeId,
        _gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        None
    }

    /// Returns the changes that would let the pod pass this plugin on a node that it rejected. They
    /// are shown to users.
    fn remedies(&self, _pod: &PodInfo, _cluster: &Snapshot, _node: NodeId) -> Vec<Remedy> {
        vec![]
    }

    /// Runs Reserve: records in `cluster` the plugin's own state for `pod` running on `node`. The
    /// pod and its requests are accounted for separately.
    fn reserve(&mut self, _pod: &PodInfo, _node: NodeId, _cluster: &mut Snapshot) {}

    /// Runs Unreserve: reverts [`reserve`](Self::reserve).
    #[doc(alias = "unreserve")]
    fn release(&mut self, _pod: &PodUid, _node: NodeId, _cluster: &mut Snapshot) {}

    /// Returns the queueing hint: whether `event` may make a pod schedulable that this plugin
    /// rejected.
    ///
    /// A false positive costs one scheduling attempt. A false negative leaves the pod pending.
    #[doc(alias = "queueing_hint")]
    fn may_help(&self, _pod: &PodInfo, _event: &Event) -> bool {
        true
    }
}

/// The result of a plugin's PreFilter step.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum PreFilterResult {
    /// Run the filter on all nodes.
    Filter,
    /// Skip the filter for this pod.
    Skip,
    /// Run the filter, and consider only these nodes.
    Only(NodeSet),
    /// Reject the pod with this message, regardless of the nodes.
    #[doc(alias = "UnschedulableAndUnresolvable")]
    Refuse(String),
}

impl<P: FilterPlugin + ?Sized> FilterPlugin for Box<P> {
    fn name(&self) -> &'static str {
        (**self).name()
    }
    fn scope(&self) -> Scope {
        (**self).scope()
    }
    fn reads_annotations(&self) -> bool {
        (**self).reads_annotations()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        (**self).prepare(pod, cluster)
    }
    fn fits_without(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        node: NodeId,
        removed: &[Arc<PodInfo>],
    ) -> Option<bool> {
        (**self).fits_without(pod, cluster, node, removed)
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

/// A plugin for the PreScore, Score and NormalizeScore extension points.
///
/// ```
/// use luthier_sched::*;
///
/// #[derive(Debug)]
/// struct PreferB;
///
/// impl ScorePlugin for PreferB {
///     fn name(&self) -> &'static str { "PreferB" }
///
///     fn score(&mut self, _: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
///         for (node, score) in nodes.iter().zip(out) {
///             *score = if cluster.name(*node) == "b" { 100 } else { 0 };
///         }
///     }
/// }
///
/// let mut cluster = Snapshot::default();
/// let [_, b] = ["a", "b"].map(|name| cluster.set_node(NodeInfo::new(name)));
/// let mut scheduler = Framework::default().score(PreferB, 1);
/// assert_eq!(scheduler.schedule(&[PodInfo::new("web").into()], &cluster), Decision::Bind(b));
/// ```
pub trait ScorePlugin: Debug + Send {
    /// Returns the plugin's name.
    fn name(&self) -> &'static str;

    /// Returns the cluster state that the scores depend on, before [`normalize`](Self::normalize).
    fn scope(&self) -> Scope {
        Scope::Cluster
    }

    /// Returns whether the results may depend on the [annotations](PodInfo::annotations) of the pod
    /// that is being scheduled. If so, only pods with equal annotations share cached results.
    fn reads_annotations(&self) -> bool {
        true
    }

    /// Returns whether a node's score is independent of the other nodes, so that
    /// [`normalize`](Self::normalize) changes nothing.
    #[doc(alias = "is_absolute")]
    fn stands_alone(&self) -> bool {
        false
    }

    /// Runs PreScore, once before [`score`](Self::score). Returns `false` to skip the plugin for
    /// this pod.
    #[doc(alias = "pre_score")]
    fn prepare(&mut self, _pod: &PodInfo, _cluster: &Snapshot) -> bool {
        true
    }

    /// Writes the score of `nodes[i]` to `out[i]`, which is initially 0.
    ///
    /// `nodes` is in ascending order. Scores must be in `0..=100` after
    /// [`normalize`](Self::normalize).
    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]);

    /// Runs NormalizeScore: rescales the scores of all nodes to `0..=100`.
    fn normalize(&self, _out: &mut [i64]) {}
}

impl<P: ScorePlugin + ?Sized> ScorePlugin for Box<P> {
    fn name(&self) -> &'static str {
        (**self).name()
    }
    fn scope(&self) -> Scope {
        (**self).scope()
    }
    fn reads_annotations(&self) -> bool {
        (**self).reads_annotations()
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
