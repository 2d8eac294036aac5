//! An adapter for filters that evaluate one node at a time.

use super::{FilterPlugin, Scope};
use crate::{Event, NodeId, NodeSet, PodInfo, Reason, Rejection, Snapshot};
use std::fmt::Debug;

/// An index into [`NodeFilter::REASONS`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct ReasonId(pub usize);

/// A filter that evaluates one node at a time. Wrap it in [`PerNodeFilter`] to get a
/// [`FilterPlugin`].
///
/// [`view`](Self::view) computes the per-pod state once, and [`fits`](Self::fits) is inlined into
/// the loop over the nodes.
///
/// ```
/// use luthier_sched::*;
///
/// #[derive(Debug)]
/// struct OnePodPerNode;
///
/// impl NodeFilter for OnePodPerNode {
///     type View<'a> = &'a Snapshot;
///     const REASONS: &'static [Reason] =
///         &[Reason::fixed("node(s) had a pod", Resolution::Preemption)];
///     fn name(&self) -> &'static str { "OnePodPerNode" }
///     fn view<'a>(&self, _: &'a PodInfo, cluster: &'a Snapshot) -> &'a Snapshot { cluster }
///     fn fits(cluster: &&Snapshot, node: NodeId) -> Result<(), ReasonId> {
///         if cluster.pods(node).is_empty() { Ok(()) } else { Err(ReasonId(0)) }
///     }
/// }
///
/// let mut cluster = Snapshot::default();
/// let node = cluster.set_node(NodeInfo::new("a"));
/// cluster.place(&PodInfo::new("first").into(), node);
/// let mut scheduler = Framework::default().filter(PerNodeFilter::new(OnePodPerNode));
/// assert!(scheduler.feasible(&PodInfo::new("second"), &cluster).is_err());
/// ```
pub trait NodeFilter: Debug + Send {
    /// The per-pod state: the columns to read and the values to compare them with.
    type View<'a>;

    /// All reasons for which the filter may reject a node.
    const REASONS: &'static [Reason];

    /// The cluster state that the results depend on. Results with a narrower scope are cached for
    /// later pods.
    const SCOPE: Scope = Scope::Cluster;

    /// Whether the results may depend on the pod's annotations. See
    /// [`FilterPlugin::reads_annotations`].
    const READS_ANNOTATIONS: bool = true;

    /// Returns the plugin's name.
    fn name(&self) -> &'static str;

    /// Computes the state that [`fits`](Self::fits) needs for one pod.
    fn view<'a>(&self, pod: &'a PodInfo, cluster: &'a Snapshot) -> Self::View<'a>;

    /// Checks whether the pod fits on `node`.
    ///
    /// # Errors
    ///
    /// Returns the index of the reason if it does not.
    fn fits(view: &Self::View<'_>, node: NodeId) -> Result<(), ReasonId>;

    /// Returns the queueing hint. See [`FilterPlugin::may_help`].
    #[doc(alias = "queueing_hint")]
    fn may_help(&self, _pod: &PodInfo, _event: &Event) -> bool {
        true
    }
}

/// An adapter that implements [`FilterPlugin`] for a [`NodeFilter`].
#[derive(Debug)]
pub struct PerNodeFilter<T> {
    filter: T,
    refused: Vec<NodeSet>,
}

impl<T: NodeFilter> PerNodeFilter<T> {
    /// Wraps `filter`.
    pub fn new(filter: T) -> Self {
        Self {
            refused: vec![NodeSet::default(); T::REASONS.len()],
            filter,
        }
    }
}

impl<T: NodeFilter> FilterPlugin for PerNodeFilter<T> {
    fn name(&self) -> &'static str {
        self.filter.name()
    }

    fn scope(&self) -> Scope {
        T::SCOPE
    }

    fn reads_annotations(&self) -> bool {
        T::READS_ANNOTATIONS
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        self.refused.iter_mut().for_each(NodeSet::clear);
        let view = self.filter.view(pod, cluster);
        // Unlike `for`, this compiles to a plain loop over the bits of each word.
        nodes.iter().for_each(|node| {
            if let Err(ReasonId(r)) = T::fits(&view, node) {
                self.refused[r].insert(node);
            }
        });
        for (refused, reason) in self.refused.iter().zip(T::REASONS) {
            why.refuse(self.filter.name(), reason, refused);
            nodes.subtract(refused);
        }
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        self.filter.may_help(pod, event)
    }
}
