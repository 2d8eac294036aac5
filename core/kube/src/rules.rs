//! The rules of Kubernetes that the controllers, the scheduler and the kubelet have in common.

#[doc(hidden)]
pub mod diagnosis;
mod placement;
mod resources;
#[cfg(test)]
mod resources_tests;
mod tokens;
mod volume_id;

pub use luthier_apimachinery::pod::{QosClass, Side, Totals};
pub use placement::{missing_node_label, required_node_affinity, selects_node, tolerates};
pub use resources::{is_sidecar, pod_totals, qos_class};
pub use tokens::{pod_token_request, token_renewal};
pub use volume_id::VolumeId;

/// The annotation, with the value `true`, of a ResourceClaim that provides the extended resources
/// of the pod that owns it.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
