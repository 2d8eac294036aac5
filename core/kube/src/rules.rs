//! The rules of Kubernetes that the controllers, the scheduler and the kubelet all apply to pods.

mod placement;
mod resources;
#[cfg(test)]
mod resources_tests;

pub use luthier_apimachinery::pod::{QosClass, Side, Totals};
pub use placement::{missing_node_label, required_node_affinity, selects_node, tolerates};
pub use resources::{is_sidecar, pod_totals, qos_class};
