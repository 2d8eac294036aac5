//! Resolves a Service to its ready endpoints, so that the server needs no service proxy or DNS.
//!
//! Source: `k8s.io/apiserver/pkg/util/proxy/proxy.go`.

use super::{Dialer, Owner, Target};
use crate::{extend::Context, storage::View, validation::Field};
use std::net::{IpAddr, SocketAddr};

/// The cause for which a Service has no address, as the condition of an APIService reports it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unresolved {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// A ready endpoint of a Service.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// Its `targetRef`, if that is in the Service's namespace.
    pub(crate) pod: Option<Owner>,
}

/// A host and a port that may be dialed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
    /// The pod that an endpoint refers to.
    pub(super) owner: Option<Owner>,
}

impl Address {
    fn of_host(host: String, port: u16) -> Self {
        Self {
            host,
            port,
            owner: None,
        }
    }
}

impl Dialer {
    /// Returns the hosts and ports that may be dialed for a target; at least one.
    pub(crate) fn resolve(
        &self,
        cx: &Context,
        target: &Target,
    ) -> Result<Vec<Address>, Unresolved> {
        let Some((namespace, name)) = &target.service else {
            return Ok(vec![Address::of_host(target.host.clone(), target.port)]);
        };
        let fail = |reason, message| Err(Unresolved { reason, message });
        let no_endpoints = |reason, why: &str| {
            fail(
                reason,
                format!("no endpoints available for service {name:?} in {namespace:?}: {why}"),
            )
        };
        let view = cx.view();
        let Some(service) = view
            .get("", "services", namespace, name)
            .map(|found| found.tree())
        else {
            return fail("ServiceNotFound", format!("service {name:?} not found"));
        };
        if !self.settings.pod_proxy {
            return no_endpoints(
                "MissingEndpoints",
                "pods of this cluster are simulated; serve it in the process, with LocalServices",
            );
        }
        let spec = Field::root(&service).peek("spec");
        if spec.get("type").is("ExternalName") {
            return Ok(vec![Address::of_host(
                spec.get("externalName").text().into_owned(),
                target.port,
            )]);
        }
        let is_meant = |port: &Field<'_>| {
            port.get("port").int() == i64::from(target.port) && port.get("protocol").is("TCP")
        };
        let Some(port) = spec.peek("ports").each().find(is_meant) else {
            return fail(
                "ServicePortError",
                format!(
                    "service/{name} in {namespace:?} is not listening on port {}",
                    target.port
                ),
            );
        };
        let Some(ready) = ready_endpoints(&view, namespace, name, &port.get("name").text()) else {
            return no_endpoints("EndpointsNotFound", "it has no EndpointSlice");
        };
        let allowed = ready.iter().filter(|endpoint| {
            let ip = endpoint.address.ip();
            is_global(ip) || self.settings.loopback.is_allowed() && ip.is_loopback()
        });
        let allowed = Vec::from_iter(allowed.map(|endpoint| Address {
            host: endpoint.address.ip().to_string(),
            port: endpoint.address.port(),
            owner: endpoint.pod.clone(),
        }));
        match ready.first() {
            None => no_endpoints("MissingEndpoints", "none is ready"),
            Some(first) if allowed.is_empty() => no_endpoints(
                "MissingEndpoints",
                &format!("address {} not allowed", first.address),
            ),
            Some(_) => Ok(allowed),
        }
    }
}

/// Returns the ready endpoints of a Service's port; `None` if the Service has no EndpointSlice.
pub(crate) fn ready_endpoints(
    view: &View,
    namespace: &str,
    name: &str,
    port_name: &str,
) -> Option<Vec<Endpoint>> {
    let mut found = None;
    let slices = view
        .collection("discovery.k8s.io/endpointslices")
        .namespace(namespace);
    for slice in slices.filter(|slice| slice.label("kubernetes.io/service-name") == Some(name)) {
        let (found, slice) = (found.get_or_insert_with(Vec::new), slice.tree());
        let slice = Field::root(&slice);
        let port = slice
            .peek("ports")
            .each()
            .find(|port| port.get("name").text() == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.get("port").number()?).ok())
        else {
            continue;
        };
        for endpoint in slice.peek("endpoints").each() {
            if let Some(first) = endpoint.peek("addresses").each().next()
                && let Ok(ip) = first.text().parse()
                && !endpoint.peek("conditions.ready").is_false()
            {
                let is_own = endpoint.peek("targetRef.namespace").is(namespace);
                let pod_name = endpoint.peek("targetRef.name").text();
                let uid = endpoint.peek("targetRef.uid").text();
                let pod = is_own.then(|| Owner::pod(namespace, &pod_name, &uid));
                found.push(Endpoint {
                    address: SocketAddr::new(ip, port),
                    pod,
                });
            }
        }
    }
    found
}

/// Returns whether an address is global unicast as Go defines it, which includes private ranges.
pub(crate) fn is_global(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::is_global;

    #[test]
    fn only_global_unicast_addresses_are_proxy_targets() {
        for ip in ["10.42.0.7", "192.0.2.1", "fd00::1"] {
            assert!(is_global(ip.parse().unwrap()), "{ip}");
        }
        for ip in [
            "127.0.0.2",
            "::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "169.254.0.1",
            "fe80::1",
            "224.0.0.1",
        ] {
            assert!(!is_global(ip.parse().unwrap()), "{ip}");
        }
    }
}
