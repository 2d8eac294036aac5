//! The reasons for which a pod is unschedulable.

use crate::{NodeId, NodeSet, PodInfo, Snapshot};
use std::{borrow::Cow, collections::BTreeMap, fmt};

/// The reason for which a plugin rejects a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Reason {
    /// The message, worded to follow a node count: "node(s) were unschedulable".
    pub text: Cow<'static, str>,
    /// Whether preemption could resolve the rejection.
    #[doc(alias = "resolution")]
    pub cure: Resolution,
}

impl Reason {
    /// Creates a reason with a message built at run time.
    pub fn new(text: impl Into<Cow<'static, str>>, cure: Resolution) -> Self {
        let text = text.into();
        Self { text, cure }
    }

    /// Creates a reason with a constant message.
    pub const fn fixed(text: &'static str, cure: Resolution) -> Self {
        Self {
            text: Cow::Borrowed(text),
            cure,
        }
    }
}

/// The action by which a scheduler could resolve a rejection.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Resolution {
    /// Preempting pods on the node might help (kube-scheduler's `Unschedulable`).
    #[doc(alias = "Unschedulable")]
    Preemption,
    /// Preemption would not help (kube-scheduler's `UnschedulableAndUnresolvable`).
    #[doc(alias = "UnschedulableAndUnresolvable")]
    None,
}

/// The reasons for which a pod is unschedulable, aggregated over the nodes (kube-scheduler's
/// `FitError`).
///
/// It displays as the message that `kubectl describe pod` shows.
/// [`Scheduler::explain`](crate::Scheduler::explain) returns the reasons for each node.
///
/// ```
/// use luthier_sched::{Resolution, NodeSet, Reason, Rejection};
///
/// let mut rejection = Rejection::of(2);
/// let reason = Reason::fixed("Insufficient cpu", Resolution::Preemption);
/// rejection.refuse("NodeResourcesFit", &reason, &NodeSet::first(2));
/// assert_eq!(rejection.to_string(), "0/2 nodes are available: 2 Insufficient cpu.");
/// assert_eq!(rejection.resolvable_nodes().len(), 2);
/// ```
#[doc(alias = "FitError")]
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rejection {
    nodes: usize,
    pod: Option<(&'static str, String)>,
    rejections: Vec<NodeRejection>,
}

/// The nodes that one plugin rejected for one reason.
#[derive(Clone, Debug, PartialEq)]
struct NodeRejection {
    plugin: &'static str,
    reason: Reason,
    nodes: NodeSet,
}

impl Rejection {
    /// Creates an empty rejection for a cluster of `nodes` nodes.
    pub fn of(nodes: usize) -> Self {
        Self {
            nodes,
            ..Self::default()
        }
    }

    /// Records that `plugin` rejects `nodes` for `reason`. A node may have several reasons, and is
    /// unresolvable if any of them is.
    #[doc(alias = "reject")]
    pub fn refuse(&mut self, plugin: &'static str, reason: &Reason, nodes: &NodeSet) {
        if nodes.is_empty() {
            return;
        }
        let same = |r: &&mut NodeRejection| r.plugin == plugin && r.reason == *reason;
        match self.rejections.iter_mut().find(same) {
            Some(existing) => existing.nodes.union(nodes),
            None => self.rejections.push(NodeRejection {
                plugin,
                reason: reason.clone(),
                nodes: nodes.clone(),
            }),
        }
    }

    /// Records that `plugin` rejects the pod itself, regardless of the nodes.
    pub fn refuse_pod(&mut self, plugin: &'static str, text: impl Into<String>) {
        self.pod = Some((plugin, text.into()));
    }

    /// Returns the number of nodes in the cluster at the time of the attempt.
    pub fn nodes(&self) -> usize {
        self.nodes
    }

    /// Returns the plugins that rejected the pod or at least one node.
    pub fn plugins(&self) -> impl Iterator<Item = &'static str> + '_ {
        let each = self.rejections.iter().enumerate();
        let new = each.filter(|(i, r)| !self.rejections[..*i].iter().any(|o| o.plugin == r.plugin));
        new.map(|(_, r)| r.plugin)
            .chain(self.pod.iter().map(|(plugin, _)| *plugin))
    }

    /// Returns each reason with its plugin and its number of nodes.
    pub fn reasons(&self) -> impl Iterator<Item = (&'static str, &Reason, usize)> {
        let each = self.rejections.iter();
        each.map(|r| (r.plugin, &r.reason, r.nodes.len()))
    }

    /// Returns whether any reason is recorded for `node`.
    pub(crate) fn has_refused(&self, node: NodeId) -> bool {
        self.rejections.iter().any(|r| r.nodes.contains(node))
    }

    /// Returns the nodes that were rejected for `reason`.
    pub(crate) fn refused_for(&self, reason: &Reason) -> Option<&NodeSet> {
        Some(&self.rejections.iter().find(|r| r.reason == *reason)?.nodes)
    }

    /// Returns the plugin and its message, if the pod itself was rejected.
    pub fn pod_reason(&self) -> Option<(&'static str, &str)> {
        self.pod.as_ref().map(|(p, text)| (*p, &**text))
    }

    /// Returns the rejected nodes on which preemption might help.
    pub fn resolvable_nodes(&self) -> NodeSet {
        let mut nodes = NodeSet::default();
        let (resolvable, unresolvable): (Vec<_>, Vec<_>) = self
            .rejections
            .iter()
            .partition(|r| r.reason.cure == Resolution::Preemption);
        resolvable.iter().for_each(|r| nodes.union(&r.nodes));
        unresolvable.iter().for_each(|r| nodes.subtract(&r.nodes));
        nodes
    }

    /// Returns whether `pod` is waiting for preempted pods to terminate on its nominated node.
    pub fn awaits_victims(&self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        let node = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let node = node.filter(|node| self.resolvable_nodes().contains(*node));
        let mut pods = node.into_iter().flat_map(|node| cluster.pods(node));
        pods.any(|p| p.giving_way && p.priority < pod.priority)
    }

    /// Removes the reasons recorded for `nodes`.
    pub(crate) fn forget(&mut self, nodes: &NodeSet) {
        self.rejections.retain_mut(|r| {
            r.nodes.subtract(nodes);
            !r.nodes.is_empty()
        });
    }

    /// Merges the node rejections of `other`, which must be for the same pod.
    pub(crate) fn extend(&mut self, other: &Self) {
        for r in &other.rejections {
            self.refuse(r.plugin, &r.reason, &r.nodes);
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        write!(f, "0/{} nodes are available:", self.nodes)?;
        if let Some((_, text)) = &self.pod {
            return write!(f, " {text}.");
        }
        let mut sums = BTreeMap::<&str, usize>::new();
        for (_, reason, n) in self.reasons() {
            *sums.entry(&reason.text).or_default() += n;
        }
        let mut parts: Vec<_> = sums.iter().map(|(text, n)| format!("{n} {text}")).collect();
        parts.sort();
        write!(f, " {}.", parts.join(", "))
    }
}
