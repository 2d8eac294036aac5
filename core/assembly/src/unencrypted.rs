//! The condition of the Nodes that have not changed over to an encrypted cluster's mesh.
//!
//! It makes a node of this release change over. For any other node it shows that its pods may send
//! in the clear, and keeps new ones away through the taint `node.kubernetes.io/network-unavailable`.
//!
//! A node that sees the condition reads `kube-public/luthier-settings`, changes over and publishes
//! its key. Nodes of the mesh watch that ConfigMap for the way back, and stay encrypted while it is
//! missing or unreadable.

#[cfg(feature = "server")]
pub(crate) mod marker;

use k8s_openapi::api::core::v1::Node;

const CONDITION: &str = "NetworkUnavailable";
const REASON: &str = "NotEncrypted";

/// Returns whether a Node has the condition.
pub(crate) fn is_marked(node: &Node) -> bool {
    let status = node.status.iter();
    let mut conditions = status.flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|c| c.type_ == CONDITION && c.reason.as_deref() == Some(REASON))
}
