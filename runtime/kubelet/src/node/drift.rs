//! The changes to a stored Node that its agent undoes: those of a restore, of a user, or of the node
//! controller after missed heartbeats.
//!
//! Source: `updateNode` in `pkg/kubelet/kubelet_node_status.go`.

use super::status::{
    ADDRESS_UNAVAILABLE, RUNTIME_LIMITED, extended_resource_changes, find_condition,
};
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use std::collections::BTreeMap;

/// The labels that an agent keeps in place. It sets its others only when it registers.
const MAINTAINED_LABELS: [&str; 2] = ["kubernetes.io/os", "kubernetes.io/arch"];

/// Returns those of the agent's `own` labels that it must set again.
pub(super) fn wrong_labels(
    mut own: BTreeMap<String, String>,
    node: &Node,
) -> BTreeMap<String, String> {
    let stored = node.metadata.labels.as_ref();
    own.retain(|key, value| {
        MAINTAINED_LABELS.contains(&key.as_str())
            && stored.and_then(|all| all.get(key)) != Some(&*value)
    });
    own
}

/// Returns whether the agent's `own` status must be written again.
///
/// Values are compared with the Node that the last write returned, because an API server may
/// normalize or drop fields, which no further write would change.
pub(super) fn has_status_drifted(own: &NodeStatus, written: &Node, stored: &Node) -> bool {
    let (Some(written), Some(stored)) = (&written.status, &stored.status) else {
        return true;
    };

    let own_types = own.conditions.iter().flatten().map(|c| c.type_.as_str());
    let mut types = own_types.chain([RUNTIME_LIMITED, ADDRESS_UNAVAILABLE]);
    let has_other_condition = types.any(|type_| {
        let [before, after] = [written, stored].map(|status| {
            find_condition(Some(status), type_).map(|c| (&c.status, &c.reason, &c.message))
        });
        before != after
    });

    has_other_condition
        || written.capacity != stored.capacity
        || written.allocatable != stored.allocatable
        || written.addresses != stored.addresses
        || written.daemon_endpoints != stored.daemon_endpoints
        || written.node_info != stored.node_info
        || written.images != stored.images
        || written.features != stored.features
        || written.declared_features != stored.declared_features
        || written.runtime_handlers != stored.runtime_handlers
        || !extended_resource_changes(own, stored).is_empty()
}
