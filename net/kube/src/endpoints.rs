//! Translates a Service and its EndpointSlices into frontends, by kube-proxy's rules.
//!
//! Sources: `pkg/proxy/topology.go`, `pkg/proxy/serviceport.go` and
//! `pkg/proxy/endpointslicecache.go`.

use crate::{
    health::HealthCheck,
    load_balancer::status::granted_ports,
    service_fields::{family_name, port_number, protocol},
};
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Service, ServicePort, ServiceSpec},
    discovery::v1::{self, EndpointSlice},
};
use luthier_net::{Endpoint, Frontend, FrontendKind, IpFamily, Service as Target};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;

/// The identity of this node, which decides whether an endpoint is local.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalNode {
    pub(crate) node: Option<String>,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) zone: Option<String>,
}

/// Returns the frontends of a Service, each with its endpoints and settings.
pub(crate) fn frontends<'a>(
    service: &Service,
    slices: impl Iterator<Item = &'a Arc<EndpointSlice>> + Clone,
    local_node: &LocalNode,
) -> BTreeMap<Frontend, Target> {
    let mut all = BTreeMap::new();
    let (Some(spec), meta) = (proxied_spec(service), &service.metadata) else {
        return all;
    };
    let granted = granted_ports(service);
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
            let target = |kind| {
                let mut target = target(&name, spec, kind, &candidates);
                if kind == FrontendKind::LoadBalancer {
                    target.source_ranges = source_ranges(service);
                }
                target
            };
            let protocol = protocol(port.protocol.as_deref());
            if let Some(number) = port_number(port.port) {
                let is_granted = granted.iter().all(|g| g.contains(&(protocol, number)));
                for (address, kind) in &addresses {
                    if *kind == FrontendKind::LoadBalancer && !is_granted {
                        continue;
                    }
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

/// Returns the health check that this node serves for a Service, if it has one.
pub(crate) fn health_check<'a>(
    service: &Service,
    slices: impl Iterator<Item = &'a Arc<EndpointSlice>>,
    local_node: &LocalNode,
) -> Option<HealthCheck> {
    let port = port_number(proxied_spec(service)?.health_check_node_port?)?;
    let mut local = BTreeSet::new();
    for endpoint in slices.flat_map(|slice| slice.endpoints.iter().flatten()) {
        // A draining node fails its check, and serves until the load balancer has noticed.
        let found = candidate(endpoint, port, local_node).filter(|found| found.ready);
        let found = found.map(|found| found.endpoint);
        local.extend(found.filter(|endpoint| endpoint.local && !endpoint.terminating));
    }
    // A dual-stack pod is an endpoint in each family.
    let v4 = local.iter().filter(|e| e.address.is_ipv4()).count();
    Some(HealthCheck {
        port,
        local_endpoints: v4.max(local.len() - v4),
    })
}

/// Returns the spec of a Service, unless this proxy has nothing to do with it.
fn proxied_spec(service: &Service) -> Option<&ServiceSpec> {
    let mut labels = service.metadata.labels.iter();
    let is_others = labels.any(|labels| labels.contains_key(OTHER_PROXY_LABEL));
    let spec = service.spec.as_ref();
    spec.filter(|spec| !is_others && spec.type_.as_deref() != Some("ExternalName"))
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
    let policy = if external {
        &spec.external_traffic_policy
    } else {
        &spec.internal_traffic_policy
    };
    target.endpoints = nearest(all).unwrap_or_else(|| usable(all.iter()));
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
    target
}

/// Returns the ready endpoints that are hinted for this node, or else for its zone. Hints of a kind
/// count only if every ready endpoint has some, because partial ones would overload a few.
fn nearest(all: &[Candidate]) -> Option<Vec<Endpoint>> {
    let ready = || all.iter().filter(|candidate| candidate.ready);
    let hinted = |hint: fn(&Candidate) -> Option<bool>| {
        let here = ready().filter(|candidate| hint(candidate) == Some(true));
        let here = Vec::from_iter(here.map(|candidate| candidate.endpoint));
        (!here.is_empty() && ready().all(|candidate| hint(candidate).is_some())).then_some(here)
    };
    hinted(|candidate| candidate.for_node).or_else(|| hinted(|candidate| candidate.for_zone))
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

/// Parses `loadBalancerSourceRanges`, or else the annotation that preceded it. An invalid range
/// matches no client. API validation allows spaces around a range.
fn source_ranges(service: &Service) -> Option<Vec<IpNet>> {
    let field = service.spec.as_ref()?.load_balancer_source_ranges.iter();
    let mut ranges = Vec::from_iter(field.flatten().map(String::as_str));
    if ranges.is_empty() {
        let annotations = service.metadata.annotations.as_ref()?;
        let listed = annotations.get(SOURCE_RANGES_ANNOTATION)?.split(',');
        ranges.extend(listed.filter(|range| !range.trim().is_empty()));
    }
    let parsed = ranges.iter().filter_map(|range| range.trim().parse().ok());
    (!ranges.is_empty()).then(|| parsed.collect())
}

/// An endpoint that is ready or serving.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    ready: bool,
    endpoint: Endpoint,
    /// Whether its node hints name this node. `None` without such hints.
    for_node: Option<bool>,
    /// Whether its zone hints name this node's zone. `None` without such hints.
    for_zone: Option<bool>,
}

/// Returns the endpoints of one port and family, ordered by address.
fn candidates<'a>(
    port: &ServicePort,
    slices: impl Iterator<Item = &'a Arc<EndpointSlice>>,
    family: IpFamily,
    local_node: &LocalNode,
) -> Vec<Candidate> {
    let port_name = port.name.as_deref().unwrap_or_default();
    let mut all = BTreeMap::<SocketAddr, Candidate>::new();
    for slice in slices.filter(|slice| slice.address_type == family_name(family)) {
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
    let hints = endpoint.hints.iter();
    let nodes = hints.clone().flat_map(|h| h.for_nodes.iter().flatten());
    let zones = hints.flat_map(|h| h.for_zones.iter().flatten());
    let for_node = nodes
        .map(|n| Some(&n.name) == local_node.node.as_ref())
        .max();
    let for_zone = zones
        .map(|z| Some(&z.name) == local_node.zone.as_ref())
        .max();
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let ready = conditions.ready != Some(false);
    let endpoint = Endpoint::new(SocketAddr::new(address, port))
        .with_local(local)
        .with_terminating(conditions.terminating == Some(true));
    (ready || conditions.serving != Some(false)).then_some(Candidate {
        ready,
        endpoint,
        for_node,
        for_zone,
    })
}

#[cfg(test)]
mod tests;
