//! The pods that back a Service, with their ports and addresses.
//!
//! Source: `k8s.io/endpointslice/utils.go`.

use crate::pod_status::is_terminal;
use k8s_openapi::{
    api::core::v1::{Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use luthier_kube::TrimmedPod;
use std::net::IpAddr;

/// Returns whether the controllers manage a Service's endpoints: it has a selector and is not of
/// type `ExternalName`.
pub(crate) fn has_managed_endpoints(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    has_selector(service) && spec.is_some_and(|s| s.type_.as_deref() != Some("ExternalName"))
}

/// Returns whether a Service has a selector. Kubernetes does not distinguish an empty one from
/// none.
pub(crate) fn has_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref());
    selector.is_some_and(|selector| !selector.is_empty())
}

/// Returns whether a pod can be an endpoint: it has an IP address and is not terminal.
pub(crate) fn is_backend(pod: &TrimmedPod) -> bool {
    !is_terminal(pod) && addresses(pod).next().is_some()
}

/// Returns all IP addresses of a pod.
pub(crate) fn addresses(pod: &TrimmedPod) -> impl Iterator<Item = IpAddr> {
    let status = pod.status.as_ref();
    let many = status
        .and_then(|s| s.pod_ips.as_ref())
        .into_iter()
        .flatten();
    let one = status.and_then(|s| s.pod_ip.as_deref());
    let only = one.filter(|_| status.is_some_and(|s| s.pod_ips.as_ref().is_none_or(Vec::is_empty)));
    many.map(|i| i.ip.as_str())
        .chain(only)
        .filter_map(|i| i.parse().ok())
}

/// Resolves a Service port's `targetPort` for `pod`. A named port can differ from pod to pod.
pub(crate) fn port(pod: &TrimmedPod, port: &ServicePort) -> Option<i32> {
    let name = match &port.target_port {
        None | Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(n)) => return Some(*n),
        Some(IntOrString::String(name)) => name,
    };
    let spec = pod.spec.as_ref()?;
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|c| c.is_sidecar());
    let protocol = |p: &Option<String>| p.clone().unwrap_or_else(|| "TCP".into());
    spec.containers
        .iter()
        .chain(sidecars)
        .flat_map(|c| c.ports.iter().flatten())
        .find(|p| {
            p.name.as_ref() == Some(name) && protocol(&p.protocol) == protocol(&port.protocol)
        })
        .map(|p| p.container_port)
}

/// Returns whether a Service has no cluster IP.
pub(crate) fn is_headless(service: &Service) -> bool {
    let ip = service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref());
    matches!(ip, None | Some("" | "None"))
}

/// Returns the IP families of a Service, as EndpointSlice address types.
pub(crate) fn families(service: &Service) -> Vec<&'static str> {
    let spec = service.spec.as_ref();
    let named = spec
        .and_then(|s| s.ip_families.as_ref())
        .into_iter()
        .flatten();
    let mut families: Vec<_> = named
        .map(|f| if f == "IPv6" { "IPv6" } else { "IPv4" })
        .collect();
    if families.is_empty() {
        let cluster_ip = spec.and_then(|s| s.cluster_ip.as_ref()?.parse().ok());
        families = match cluster_ip {
            Some(IpAddr::V6(_)) => vec!["IPv6"],
            Some(IpAddr::V4(_)) => vec!["IPv4"],
            None => vec!["IPv4", "IPv6"],
        };
    }
    families
}

/// Returns the EndpointSlice address type of an address.
pub(crate) fn family(address: IpAddr) -> &'static str {
    if address.is_ipv6() { "IPv6" } else { "IPv4" }
}

/// Returns the pod's hostname if its subdomain is this Service, which gives it a DNS record.
pub(crate) fn hostname(pod: &TrimmedPod, service: &Service) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let in_subdomain = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname
        .clone()
        .filter(|h| in_subdomain && !h.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::core::v1::ContainerPort;
    use luthier_kube::TrimmedContainer;

    #[test]
    fn named_target_port_is_resolved_from_the_pod() {
        let mut p = pod("a", "n", None);
        p.spec.as_mut().unwrap().containers = vec![TrimmedContainer {
            ports: Some(vec![ContainerPort {
                name: Some("web".into()),
                container_port: 8081,
                ..Default::default()
            }]),
            ..Default::default()
        }];
        let to = |target| ServicePort {
            port: 80,
            target_port: target,
            ..Default::default()
        };
        assert_eq!(
            port(&p, &to(Some(IntOrString::String("web".into())))),
            Some(8081)
        );
        assert_eq!(
            port(&p, &to(Some(IntOrString::String("other".into())))),
            None
        );
        assert_eq!(port(&p, &to(Some(IntOrString::Int(9)))), Some(9));
        assert_eq!(port(&p, &to(None)), Some(80));
    }
}
