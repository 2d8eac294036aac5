//! Source: `pkg/scheduler/framework/plugins/nodename/node_name.go`.

use crate::{
    Event, FilterPlugin, NodeSet, PodInfo, PreFilterResult, Reason, Rejection, Resolution, Scope,
    Snapshot,
};

/// A filter that restricts a pod with a `nodeName` to that node.
#[derive(Debug, Default)]
pub struct NodeName;

const REASON: Reason = Reason::fixed(
    "node(s) didn't match the requested node name",
    Resolution::None,
);

impl FilterPlugin for NodeName {
    fn name(&self) -> &'static str {
        "NodeName"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn prepare(&mut self, pod: &PodInfo, _cluster: &Snapshot) -> PreFilterResult {
        match pod.node_name {
            Some(_) => PreFilterResult::Filter,
            None => PreFilterResult::Skip,
        }
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let mut rejected = nodes.clone();
        if let Some(named_node) = pod.node_name.as_ref().and_then(|name| cluster.node(name)) {
            rejected.remove(named_node);
        }
        why.refuse(self.name(), &REASON, &rejected);
        nodes.subtract(&rejected);
    }

    fn may_help(&self, _pod: &PodInfo, event: &Event) -> bool {
        matches!(event, Event::NodeAdded(_)) || event.is_taint_update()
    }
}
