//! Source: `pkg/scheduler/framework/plugins/nodeports/node_ports.go`.

use crate::{
    Event, FilterPlugin, NodeId, NodeSet, PodInfo, PreFilterResult, Reason, Rejection, Resolution,
    Scope, Snapshot,
};
use std::sync::Arc;

/// A filter that rejects nodes on which one of the pod's host ports is in use.
#[derive(Debug, Default)]
pub struct NodePorts;

const REASON: Reason = Reason::fixed(
    "node(s) didn't have free ports for the requested pod ports",
    Resolution::Preemption,
);

fn ports_conflict(a: &PodInfo, b: &PodInfo) -> bool {
    let mut ports = a.ports.iter();
    ports.any(|port| b.ports.iter().any(|other| port.conflicts(other)))
}

impl FilterPlugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Load
    }

    fn prepare(&mut self, pod: &PodInfo, _cluster: &Snapshot) -> PreFilterResult {
        if pod.ports.is_empty() {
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
        let taken = pod.ports.iter().flat_map(|port| cluster.port_taken(port));
        let mut taken: NodeSet = taken.collect();
        taken.intersect(nodes);
        why.refuse(self.name(), &REASON, &taken);
        nodes.subtract(&taken);
    }

    fn fits_without(
        &self,
        pod: &PodInfo,
        cluster: &Snapshot,
        node: NodeId,
        removed: &[Arc<PodInfo>],
    ) -> Option<bool> {
        let stays = |p: &&Arc<PodInfo>| !removed.iter().any(|g| g.uid == p.uid);
        let mut taken = cluster.pods(node).iter().filter(stays);
        Some(!taken.any(|p| ports_conflict(pod, p)))
    }

    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        match event {
            _ if event.is_taint_update() => true,
            Event::NodeAdded(_) => true,
            Event::PodRemoved(other) => ports_conflict(pod, other),
            _ => false,
        }
    }
}
