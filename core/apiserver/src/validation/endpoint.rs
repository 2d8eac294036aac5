//! Validates Endpoints and EndpointSlices.

use super::{
    address::{address, canonical_address, reachable},
    field::{Errors, Field},
    metadata::labels,
    name,
    service::{PROTOCOLS, port_name, port_number},
};
use std::{collections::BTreeSet, net::IpAddr};

const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;
const MAX_TOPOLOGY_LABELS: usize = 16;
const MAX_HINTS: usize = 8;

pub(super) fn endpoints(object: &Field<'_>, errors: &mut Errors) {
    for subset in object.get("subsets").items() {
        let (ready, other) = (subset.get("addresses"), subset.get("notReadyAddresses"));
        if ready.is_empty() && other.is_empty() {
            errors.required(&subset, "must specify `addresses` or `notReadyAddresses`");
        }
        for one in ready.items().chain(other.items()) {
            let at = one.get("ip");
            address(&at, errors);
            let host = one.get("hostname");
            if !host.is_empty() {
                errors.faults(&host, name::label(&host.text()));
            }
            let node = one.get("nodeName");
            if node.exists() {
                errors.faults(&node, name::subdomain(&node.text()));
            }
            reachable(&at, errors);
        }
        let ports = subset.get("ports");
        for port in ports.items() {
            port_name(&port, ports.len() > 1, errors);
            port_number(&port, errors);
            let protocol = port.get("appProtocol");
            if protocol.exists() {
                errors.faults(&protocol, name::qualified(&protocol.text()));
            }
        }
    }
}

pub(super) fn slice(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (kind, endpoints) = (new.get("addressType"), new.get("endpoints"));
    errors.one_of(&kind, &["FQDN", "IPv4", "IPv6"]);
    slice_ports(&new.get("ports"), errors);
    if old.is_none_or(|old| !old.get("endpoints").same(&endpoints)) {
        if endpoints.len() > MAX_ENDPOINTS {
            errors.too_many(&endpoints, MAX_ENDPOINTS);
        } else {
            for endpoint in endpoints.items() {
                slice_endpoint(&endpoint, &kind.text(), errors);
            }
        }
    }
    if let Some(old) = old {
        errors.unchanged(&kind, &old.get("addressType"));
    }
}

fn slice_ports(ports: &Field<'_>, errors: &mut Errors) {
    if ports.len() > MAX_PORTS {
        return errors.too_many(ports, MAX_PORTS);
    }
    let mut names = BTreeSet::new();
    for port in ports.items() {
        port_name(&port, false, errors);
        let called = port.get("name");
        if !names.insert(called.text().into_owned()) {
            errors.duplicate(&called);
        }
        errors.one_of(&port.get("protocol"), &PROTOCOLS);
        let protocol = port.get("appProtocol");
        if protocol.exists() {
            errors.faults(&protocol, name::qualified(&protocol.text()));
        }
    }
}

fn slice_endpoint(endpoint: &Field<'_>, kind: &str, errors: &mut Errors) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        errors.required(&addresses, "must contain at least 1 address");
    } else if addresses.len() > MAX_ADDRESSES {
        errors.too_many(&addresses, MAX_ADDRESSES);
    }
    for item in addresses.items() {
        let before = errors.0.len();
        match kind {
            "IPv4" => drop(address(&item, errors)),
            "IPv6" => canonical_address(&item, errors),
            "FQDN" => {
                let text = item.text();
                let name = text.strip_suffix('.').unwrap_or(&text);
                errors.faults_of(&item, name, name::subdomain(name));
                if name.split('.').count() < 2 {
                    let detail = "should be a domain with at least two segments separated by dots";
                    errors.invalid(&item, detail);
                }
                continue;
            }
            _ => continue,
        }
        if errors.0.len() == before {
            let is = item.text().parse::<IpAddr>();
            if is.is_ok_and(|a| a.is_ipv4() != (kind == "IPv4")) {
                let detail = format!("must be an {kind} address");
                errors.invalid_as(&addresses, item.text(), detail);
            }
            reachable(&item, errors);
        }
    }
    let node = endpoint.get("nodeName");
    if node.exists() {
        errors.faults(&node, name::subdomain(&node.text()));
    }
    let topology = endpoint.get("deprecatedTopology");
    if topology.len() > MAX_TOPOLOGY_LABELS {
        errors.too_many(&topology, MAX_TOPOLOGY_LABELS);
    }
    labels(&topology, errors);
    let host = endpoint.get("hostname");
    if host.exists() {
        errors.faults(&host, name::label(&host.text()));
    }
    let hints = endpoint.get("hints");
    for field in ["forZones", "forNodes"] {
        let list = hints.get(field);
        if list.len() > MAX_HINTS {
            return errors.too_many(&list, MAX_HINTS);
        }
        let mut names = BTreeSet::new();
        for hint in list.items() {
            let one = hint.get("name");
            if !names.insert(one.text().into_owned()) {
                errors.duplicate(&one);
            }
            match field {
                "forZones" => errors.faults(&one, name::label_value(&one.text())),
                _ => errors.faults(&one, name::subdomain(&one.text())),
            }
        }
    }
}
