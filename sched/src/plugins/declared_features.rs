//! Source: `pkg/scheduler/framework/plugins/nodedeclaredfeatures`.

use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PreFilterResult, Reason, Rejection, Resolution,
    Scope, Snapshot,
};

/// A filter that requires a node to declare every feature that the pod needs.
#[derive(Debug, Default)]
pub struct NodeDeclaredFeatures;

const NAME: &str = "NodeDeclaredFeatures";
const REASON: Reason = Reason::fixed(
    "node(s) didn't match Pod's required features",
    Resolution::None,
);

impl FilterPlugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        NAME
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn prepare(&mut self, pod: &PodInfo, _: &Snapshot) -> PreFilterResult {
        if pod.features.is_empty() {
            PreFilterResult::Skip
        } else {
            PreFilterResult::Filter
        }
    }

    fn filter(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        nodes: &mut NodeSet,
        why: &mut Rejection,
    ) {
        let lacks = |n: &NodeId| {
            let info = cluster.info(*n);
            info.is_none_or(|info| pod.features.iter().any(|f| !info.features.contains(f)))
        };
        let lacking: NodeSet = nodes.iter().filter(lacks).collect();
        why.refuse(NAME, &REASON, &lacking);
        nodes.subtract(&lacking);
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(_) => true,
            Event::NodeChanged { old, new } => old.features != new.features,
            Event::Changed { old } => old.features != pod.features,
            _ => false,
        }
    }
}
