//! Decides whether a pod has a network of its own.

use crate::spec::{runs_host_programs, uses_host_network};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::{Capabilities, NetworkOwner};

/// Returns whether the pod's next sandbox gets a network namespace.
pub(crate) fn has_own_network(runtime: &Capabilities, pod: &Pod) -> bool {
    has_pod_networks(runtime) && !uses_host_network(pod) && !runs_host_programs(pod)
}

pub(crate) fn has_pod_networks(runtime: &Capabilities) -> bool {
    runtime.network != NetworkOwner::Host
}

/// Returns whether the pod is on the machine's network while the node has another. It then has no
/// ClusterIPs and no cluster DNS.
pub(crate) fn is_outside_node(runtime: &Capabilities, pod: &Pod) -> bool {
    runtime.node_network && runs_host_programs(pod)
}
