//! A pod's bandwidth limits, from its annotations.
//!
//! Source: containerd's `internal/cri/bandwidth/utils.go`. The kubelet leaves them to the runtime.

use crate::{
    agent::{pod_network::PodNetwork, runtime_class::RuntimeHandlers},
    network::mode,
    spec::quantity,
};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use luthier_net::Bandwidth;
use luthier_runtime::NetworkOwner;
use std::ops::RangeInclusive;

const INGRESS: &str = "kubernetes.io/ingress-bandwidth";
const EGRESS: &str = "kubernetes.io/egress-bandwidth";
/// The rates that Kubernetes accepts: 1k to 1P.
const BITS_PER_SECOND: RangeInclusive<u64> = 1_000..=1_000_000_000_000_000;

/// Returns the limits that a pod asks for, or `None` if it has none.
///
/// # Errors
/// A rate is invalid, or this node cannot enforce it for this pod.
pub(crate) fn limits(
    handlers: &RuntimeHandlers,
    network: &PodNetwork,
    pod: &Pod,
) -> Result<Option<Bandwidth>, String> {
    let (ingress, egress) = (rate(pod, INGRESS)?, rate(pod, EGRESS)?);
    let annotation = match (ingress, egress) {
        (None, None) => return Ok(None),
        (Some(_), _) => INGRESS,
        (None, Some(_)) => EGRESS,
    };
    let plugin = network.plugin.as_ref();
    let is_supported = match handlers.capabilities(pod).network {
        NetworkOwner::Agent => plugin.is_some_and(|plugin| plugin.capabilities().bandwidth),
        _ => network.runtime_limits_bandwidth,
    };
    let fault = if !mode::has_own_network(handlers.capabilities(pod), pod) {
        "the pod shares the node's network, whose bandwidth cannot be limited"
    } else if !is_supported {
        "this node's network plugin cannot limit bandwidth"
    } else {
        return Ok(Some(Bandwidth::new(ingress, egress)));
    };
    Err(format!(
        "metadata.annotations[{annotation}]: {fault}; remove the annotation"
    ))
}

fn rate(pod: &Pod, annotation: &str) -> Result<Option<u64>, String> {
    let annotations = pod.metadata.annotations.as_ref();
    let Some(text) = annotations.and_then(|all| all.get(annotation)) else {
        return Ok(None);
    };
    let rate = quantity::whole(&Quantity(text.clone())).and_then(|n| u64::try_from(n).ok());
    match rate.filter(|rate| BITS_PER_SECOND.contains(rate)) {
        Some(rate) => Ok(Some(rate)),
        None => Err(format!(
            "metadata.annotations[{annotation}]: expected bits per second from 1k to 1P, such as 10M"
        )),
    }
}
