//! Reads the ranges and addresses of Nodes and ServiceCIDRs.

use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Node, networking::v1::ServiceCIDR};
use luthier_net::NodeRoute;
use std::sync::Arc;

/// The ServiceCIDR that the API server creates from its flags.
pub(crate) const DEFAULT_SERVICE_CIDR: &str = "kubernetes";

/// Returns the ranges of ServiceCIDRs, those of the default one first.
pub(crate) fn service_ranges(service_cidrs: &[Arc<ServiceCIDR>]) -> Vec<IpNet> {
    let mut sorted = Vec::from_iter(service_cidrs);
    sorted.sort_by_key(|cidr| cidr.metadata.name.as_deref() != Some(DEFAULT_SERVICE_CIDR));
    let texts = sorted
        .iter()
        .filter_map(|c| c.spec.as_ref()?.cidrs.as_ref());
    texts.flatten().filter_map(|t| t.parse().ok()).collect()
}

/// Returns the pod ranges and internal addresses of a node.
pub(crate) fn route(node: &Node) -> NodeRoute {
    let pods = node.spec.iter().flat_map(|spec| match &spec.pod_cidrs {
        Some(all) if !all.is_empty() => &all[..],
        _ => spec.pod_cidr.as_slice(),
    });
    let addresses = node
        .status
        .iter()
        .flat_map(|s| s.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    NodeRoute::new(
        node.metadata.name.clone().unwrap_or_default(),
        pods.filter_map(|text| text.parse().ok()).collect(),
        internal.filter_map(|a| a.address.parse().ok()).collect(),
    )
}

/// As [`route`], with the node's annotations.
pub(crate) fn annotated_route(node: &Node) -> NodeRoute {
    route(node).with_annotations(node.metadata.annotations.clone().unwrap_or_default())
}
