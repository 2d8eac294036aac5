//! Source: `pkg/scheduler/framework/plugins/nodeunschedulable/node_unschedulable.go`.

use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PreFilterResult, Reason, Rejection, Remedy,
    Resolution, Scope, Snapshot, Taint, TaintEffect,
};

/// A filter that rejects cordoned nodes, unless the pod tolerates the taint
/// `node.kubernetes.io/unschedulable`.
#[derive(Debug)]
pub struct NodeUnschedulable {
    taint: Taint,
}

const NAME: &str = "NodeUnschedulable";
const REASON: Reason = Reason::fixed("node(s) were unschedulable", Resolution::None);

impl NodeUnschedulable {
    /// Creates the plugin.
    pub fn new() -> Self {
        let key = "node.kubernetes.io/unschedulable";
        Self {
            taint: Taint::new(key, "", TaintEffect::NoSchedule),
        }
    }

    /// Returns `why` with this plugin's reason for each cordoned node that offers no pod slots.
    ///
    /// A fleet enforces a cordon under any scheduler by taking the slots away, and a scheduler
    /// without this plugin then reports the node as full.
    #[doc(hidden)]
    pub fn explain_closed_nodes(mut why: Rejection, cluster: &Snapshot) -> Rejection {
        let mut closed = NodeSet::default();
        for node in cluster.unschedulable().iter() {
            let info = cluster.info(node);
            if why.has_refused(node) && info.is_some_and(|info| info.allocatable.pods == 0) {
                closed.insert(node);
            }
        }

        why.forget(&closed);
        why.refuse(NAME, &REASON, &closed);
        why
    }
}

impl Default for NodeUnschedulable {
    fn default() -> Self {
        Self::new()
    }
}

impl FilterPlugin for NodeUnschedulable {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn prepare(&mut self, pod: &PodInfo, _cluster: &Snapshot) -> PreFilterResult {
        if pod.tolerates(&self.taint) {
            PreFilterResult::Skip
        } else {
            PreFilterResult::Filter
        }
    }

    fn filter(
        &mut self,
        _pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let mut cordoned = cluster.unschedulable().clone();
        cordoned.intersect(nodes);
        why.refuse(self.name(), &REASON, &cordoned);
        nodes.subtract(&cordoned);
    }

    fn remedies(&self, _: &PodInfo, _: &Snapshot, _: NodeId) -> Vec<Remedy> {
        vec![Remedy::Uncordon]
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            Event::NodeAdded(node) => !node.unschedulable,
            Event::NodeChanged { old, new } => old.unschedulable && !new.unschedulable,
            Event::Changed { old } => {
                old.tolerations.len() != pod.tolerations.len() && pod.tolerates(&self.taint)
            }
            _ => false,
        }
    }
}
