use crate::{NodeSet, PodInfo, Snapshot};
use std::{borrow::Cow, collections::BTreeMap, fmt};

/// Why a plugin refuses a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Reason {
    /// Reads well after a number of nodes: "node(s) were unschedulable".
    pub text: Cow<'static, str>,
    /// What would help.
    pub cure: Resolution,
}

impl Reason {
    /// A reason whose text is made at run time.
    pub fn new(text: impl Into<Cow<'static, str>>, cure: Resolution) -> Self {
        let text = text.into();
        Self { text, cure }
    }

    /// A reason whose text is known when the program is compiled.
    pub const fn fixed(text: &'static str, cure: Resolution) -> Self {
        Self {
            text: Cow::Borrowed(text),
            cure,
        }
    }
}

/// What would make a node fit that does not.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Resolution {
    /// Ending pods that are there.
    Preemption,
    /// Nothing that a scheduler can do.
    None,
}

/// Why a pod must wait, summed over the nodes. [`Scheduler::explain`](crate::Scheduler::explain) has it node by node.
///
/// Its `Display` is the text that `kubectl describe pod` shows: `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were unschedulable.`
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rejection {
    nodes: usize,
    pod: Option<(&'static str, String)>,
    refusals: Vec<Refusal>,
}

/// Nodes that one plugin refuses for one reason.
#[derive(Clone, Debug, PartialEq)]
struct Refusal {
    plugin: &'static str,
    reason: Reason,
    nodes: NodeSet,
}

impl Rejection {
    /// Nothing refused yet, out of so many nodes.
    pub fn of(nodes: usize) -> Self {
        Self {
            nodes,
            ..Self::default()
        }
    }

    /// `plugin` refuses `nodes` for `reason`. A node may be refused for several; it is past cure if one of them is.
    pub fn refuse(&mut self, plugin: &'static str, reason: &Reason, nodes: &NodeSet) {
        if nodes.is_empty() {
            return;
        }
        let same = |r: &&mut Refusal| r.plugin == plugin && r.reason == *reason;
        match self.refusals.iter_mut().find(same) {
            Some(known) => known.nodes.union(nodes),
            None => self.refusals.push(Refusal {
                plugin,
                reason: reason.clone(),
                nodes: nodes.clone(),
            }),
        }
    }

    /// `plugin` refuses the pod as such, whatever the nodes.
    pub fn refuse_pod(&mut self, plugin: &'static str, text: impl Into<String>) {
        self.pod = Some((plugin, text.into()));
    }

    /// How many nodes there were.
    pub fn nodes(&self) -> usize {
        self.nodes
    }

    /// The plugins that refused at least one node, or the pod.
    pub fn plugins(&self) -> impl Iterator<Item = &'static str> + '_ {
        let each = self.refusals.iter().enumerate();
        let new = each.filter(|(i, r)| !self.refusals[..*i].iter().any(|o| o.plugin == r.plugin));
        new.map(|(_, r)| r.plugin)
            .chain(self.pod.iter().map(|(plugin, _)| *plugin))
    }

    /// Each reason with the plugin that gave it and the number of nodes.
    pub fn reasons(&self) -> impl Iterator<Item = (&'static str, &Reason, usize)> {
        let each = self.refusals.iter();
        each.map(|r| (r.plugin, &r.reason, r.nodes.len()))
    }

    /// The nodes that were refused for `reason`.
    pub(crate) fn refused_for(&self, reason: &Reason) -> Option<&NodeSet> {
        Some(&self.refusals.iter().find(|r| r.reason == *reason)?.nodes)
    }

    /// Why the pod was refused as such.
    pub fn pod_reason(&self) -> Option<(&'static str, &str)> {
        self.pod.as_ref().map(|(p, text)| (*p, &**text))
    }

    /// Nodes on which ending pods may make room.
    pub fn resolvable_nodes(&self) -> NodeSet {
        let mut nodes = NodeSet::default();
        let (curable, hopeless): (Vec<_>, Vec<_>) = self
            .refusals
            .iter()
            .partition(|r| r.reason.cure == Resolution::Preemption);
        curable.iter().for_each(|r| nodes.union(&r.nodes));
        hopeless.iter().for_each(|r| nodes.subtract(&r.nodes));
        nodes
    }

    /// Whether `pod`, refused so, waits for preempted pods to end on the node that was nominated for it.
    pub fn awaits_victims(&self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        let node = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let node = node.filter(|node| self.resolvable_nodes().contains(*node));
        let mut there = node.into_iter().flat_map(|node| cluster.pods(node));
        there.any(|p| p.giving_way && p.priority < pod.priority)
    }

    /// Takes back what was said of `nodes`.
    pub(crate) fn forget(&mut self, nodes: &NodeSet) {
        self.refusals.retain_mut(|r| {
            r.nodes.subtract(nodes);
            !r.nodes.is_empty()
        });
    }

    /// Adds what was said elsewhere of the same pod.
    pub(crate) fn extend(&mut self, more: &Self) {
        for r in &more.refusals {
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
