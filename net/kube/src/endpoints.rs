//! Translates a Service and its EndpointSlices into frontends, by kube-proxy's rules.

use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Service, ServicePort, ServiceSpec},
    discovery::v1::{self, EndpointSlice},
};
use luthier_net::{Endpoint, Frontend, FrontendKind, IpFamily, Protocol, Service as Target};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;

/// The identity of this node, which decides whether an endpoint is local.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalNode {
    pub(crate) node: Option<String>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Returns the frontends of a Service, each with its endpoints and settings.
pub(crate) fn frontends<'a>(
    service: &Service,
    slices: impl Iterator<Item = &'a Arc<EndpointSlice>> + Clone,
    local_node: &LocalNode,
) -> BTreeMap<Frontend, Target> {
    let mut all = BTreeMap::new();
    let (Some(spec), meta) = (&service.spec, &service.metadata) else {
        return all;
    };
    let labels = meta.labels.as_ref();
    if labels.is_some_and(|labels| labels.contains_key(OTHER_PROXY_LABEL))
        || spec.type_.as_deref() == Some("ExternalName")
    {
        return all;
    }
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let name = meta.name.as_deref().unwrap_or_default();
    // A headless service has no address that parses.
    let cluster_ips = spec.cluster_ips.iter().flatten();
    for (index, cluster_ip) in cluster_ips.filter_map(|ip| ip.parse().ok()).enumerate() {
        let family = IpFamily::of(cluster_ip);
        let mut addresses = external_addresses(service, spec);
        addresses.retain(|(address, _)| IpFamily::of(*address) == family);
        // Last, so that it replaces an equal external address.
        addresses.push((cluster_ip, FrontendKind::ClusterIp));
        for port in spec.ports.iter().flatten() {
            let name = match port.name.as_deref().unwrap_or_default() {
                "" => format!("{namespace}/{name}"),
                port => format!("{namespace}/{name}:{port}"),
            };
            let candidates = candidates(port, slices.clone(), family, local_node);
            let target = |kind| target(&name, spec, kind, &candidates);
            let protocol = protocol(port.protocol.as_deref());
            if let Some(number) = port_number(port.port) {
                for (address, kind) in &addresses {
                    all.insert(Frontend::address(*address, protocol, number), target(*kind));
                }
            }
            if let Some(number) = port.node_port.and_then(port_number) {
                let frontend = match index {
                    0 => Frontend::node_port(protocol, number),
                    _ => Frontend::node_port_of(family, protocol, number),
                };
                all.insert(frontend, target(FrontendKind::NodePort));
            }
        }
    }
    all
}

/// Returns the externalIPs and then the load balancer addresses. In this order, an equal externalIP
/// cannot override a load balancer's source ranges.
fn external_addresses(service: &Service, spec: &ServiceSpec) -> Vec<(IpAddr, FrontendKind)> {
    let external = spec.external_ips.iter().flatten();
    let external = external.map(|ip| (ip, FrontendKind::ExternalIp));
    let status = service.status.as_ref();
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    // Traffic for a load balancer in Proxy mode has to go through it.
    let balancers = ingress.into_iter().flatten();
    let balancers = balancers.filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    let balancers = balancers.filter_map(|i| Some((i.ip.as_ref()?, FrontendKind::LoadBalancer)));
    let all = external.chain(balancers);
    all.filter_map(|(ip, kind)| Some((ip.parse().ok()?, kind)))
        .collect()
}

fn target(name: &str, spec: &ServiceSpec, kind: FrontendKind, all: &[Candidate]) -> Target {
    let mut target = Target::new(name, []).with_kind(kind);
    let external = kind != FrontendKind::ClusterIp;
    let policy = match external {
        true => &spec.external_traffic_policy,
        false => &spec.internal_traffic_policy,
    };
    target.endpoints = usable(all.iter());
    if policy.as_deref() == Some("Local") {
        let local = usable(all.iter().filter(|candidate| candidate.endpoint.local));
        let cluster = std::mem::replace(&mut target.endpoints, local);
        target.drop_when_empty = !cluster.is_empty();
        target.keep_client_address = external;
        target.internal_endpoints = external.then_some(cluster);
    }
    let chosen: BTreeSet<_> = target.serving_endpoints().map(|e| e.address).collect();
    let rest = all.iter().map(|candidate| candidate.endpoint);
    target.draining_endpoints = rest.filter(|e| !chosen.contains(&e.address)).collect();
    target.affinity = affinity(spec);
    if kind == FrontendKind::LoadBalancer {
        target.source_ranges = source_ranges(spec);
    }
    target
}

/// Returns the ready endpoints, or if there is none those that serve while they terminate
/// (KEP-1669).
fn usable<'a>(all: impl Iterator<Item = &'a Candidate> + Clone) -> Vec<Endpoint> {
    let any_ready = all.clone().any(|candidate| candidate.ready);
    all.filter(|c| c.ready || (!any_ready && c.endpoint.terminating))
        .map(|candidate| candidate.endpoint)
        .collect()
}

fn affinity(spec: &ServiceSpec) -> Option<Duration> {
    (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
        let config = spec.session_affinity_config.as_ref();
        let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
        Duration::from_secs(seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS).max(0) as u64)
    })
}

/// Parses `loadBalancerSourceRanges`. An invalid range matches no client. API validation allows
/// spaces around a range.
fn source_ranges(spec: &ServiceSpec) -> Option<Vec<IpNet>> {
    let ranges = spec.load_balancer_source_ranges.as_ref()?;
    let parsed = ranges.iter().filter_map(|range| range.trim().parse().ok());
    (!ranges.is_empty()).then(|| parsed.collect())
}

/// An endpoint that is ready or serving.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    ready: bool,
    endpoint: Endpoint,
}

/// Returns the endpoints of one port and family, ordered by address.
fn candidates<'a>(
    port: &ServicePort,
    slices: impl Iterator<Item = &'a Arc<EndpointSlice>>,
    family: IpFamily,
    local_node: &LocalNode,
) -> Vec<Candidate> {
    let address_type = match family {
        IpFamily::V4 => "IPv4",
        IpFamily::V6 => "IPv6",
    };
    let port_name = port.name.as_deref().unwrap_or_default();
    let mut all = BTreeMap::<SocketAddr, Candidate>::new();
    for slice in slices.filter(|slice| slice.address_type == address_type) {
        let slice_port = slice.ports.iter().flatten().find(|p| {
            p.name.as_deref().unwrap_or_default() == port_name
                && protocol(p.protocol.as_deref()) == protocol(port.protocol.as_deref())
        });
        let Some(number) = slice_port.and_then(|p| port_number(p.port?)) else {
            continue;
        };
        let endpoints = slice.endpoints.iter().flatten();
        for new in endpoints.filter_map(|endpoint| candidate(endpoint, number, local_node)) {
            // While it moves between slices an endpoint is in both; the ready copy wins.
            let known = all.entry(new.endpoint.address).or_insert(new);
            *known = new.max(*known);
        }
    }
    all.into_values().collect()
}

fn candidate(endpoint: &v1::Endpoint, port: u16, local_node: &LocalNode) -> Option<Candidate> {
    // The addresses of an endpoint are interchangeable.
    let address: IpAddr = endpoint.addresses.first()?.parse().ok()?;
    let local = match (&local_node.node, &endpoint.node_name) {
        (Some(own), Some(node)) => own == node,
        _ => local_node.addresses.contains(&address),
    };
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let ready = conditions.ready != Some(false);
    let endpoint = Endpoint::new(SocketAddr::new(address, port))
        .with_local(local)
        .with_terminating(conditions.terminating == Some(true));
    (ready || conditions.serving != Some(false)).then_some(Candidate { ready, endpoint })
}

fn port_number(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number > 0)
}

fn protocol(name: Option<&str>) -> Protocol {
    match name {
        Some("UDP") => Protocol::Udp,
        Some("SCTP") => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}

#[cfg(test)]
mod tests;
