use super::{FilterPlugin, Scope};
use crate::{Event, NodeId, NodeSet, PodInfo, Reason, Rejection, Snapshot};
use std::fmt::Debug;

/// An index into [`NodeFilter::REASONS`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct ReasonId(pub usize);

/// A filter that looks at one node at a time. Wrapped in [`PerNodeFilter`] it is a [`FilterPlugin`].
///
/// What is the same for all nodes is worked out once, in [`view`](Self::view); [`fits`](Self::fits) is then compiled into the loop over the nodes.
pub trait NodeFilter: Debug + Send {
    /// The columns it reads and what it wants of them.
    type View<'a>;

    /// All the reasons it may give.
    const REASONS: &'static [Reason];

    /// What its answers depend on. Those that depend on less are kept for later pods.
    const SCOPE: Scope = Scope::Cluster;

    /// As people know it.
    fn name(&self) -> &'static str;

    /// Looks up, once a pod, what [`fits`](Self::fits) needs.
    fn view<'a>(&self, pod: &'a PodInfo, cluster: &'a Snapshot) -> Self::View<'a>;

    /// Whether `node` will do.
    ///
    /// # Errors
    /// Why not.
    fn fits(view: &Self::View<'_>, node: NodeId) -> Result<(), ReasonId>;

    /// See [`FilterPlugin::may_help`].
    fn may_help(&self, _pod: &PodInfo, _event: &Event) -> bool {
        true
    }
}

/// Makes a [`FilterPlugin`] of a [`NodeFilter`].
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

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        self.refused.iter_mut().for_each(NodeSet::clear);
        let view = self.filter.view(pod, cluster);
        // Unlike `for`, this compiles to a plain loop over the bits of each word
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
