//! Validates the kinds of `networking.k8s.io`.

use super::{
    address::{self, address, canonical_address},
    field::{Errors, Field},
    name,
    reference::{self, prefixed_path, segment},
    selector::label_selector,
};
use crate::{
    status::{BadValue, FieldError},
    tree::Kind,
};
use ipnet::IpNet;
use std::net::IpAddr;

const CLASS: &str = "kubernetes.io/ingress.class";
const MAX_CONTROLLER_BYTES: usize = 250;
const NO_HOST: &str = "must be a DNS name, not an IP address";

pub(super) fn policy(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    label_selector(&spec.get("podSelector"), errors);
    for (direction, whom) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            for port in rule.get("ports").items() {
                policy_port(&port, errors);
            }
            for peer in rule.get(whom).items() {
                policy_peer(&peer, errors);
            }
        }
    }
    let kinds = spec.get("policyTypes");
    if kinds.len() > 2 {
        return errors.invalid(&kinds, "may not specify more than two policyTypes");
    }
    for kind in kinds.items() {
        if !matches!(&*kind.text(), "Ingress" | "Egress") {
            errors.not_supported(&kind, &["Ingress", "Egress"]);
        }
    }
}

fn policy_port(port: &Field<'_>, errors: &mut Errors) {
    let (protocol, from, to) = (port.get("protocol"), port.get("port"), port.get("endPort"));
    let protocols = ["TCP", "UDP", "SCTP"];
    if protocol.exists() && !protocols.contains(&&*protocol.text()) {
        errors.not_supported(&protocol, &protocols);
    }
    match (from.kind(), to.number()) {
        (Some(Kind::String), last) => {
            if last.is_some() {
                errors.invalid(&to, "may not be specified when `port` is non-numeric");
            }
            errors.faults(&from, name::port_name(&from.text()));
        }
        (Some(_), last) => {
            let first = from.number().unwrap_or(0);
            errors.faults(&from, name::port(first));
            if let Some(last) = last {
                if last < first {
                    let detail = "must be greater than or equal to `port`";
                    errors.invalid_as(&to, first, detail);
                }
                errors.faults(&to, name::port(last));
            }
        }
        (None, Some(_)) => errors.invalid(&to, "may not be specified when `port` is not specified"),
        (None, None) => {}
    }
}

fn policy_peer(peer: &Field<'_>, errors: &mut Errors) {
    let (pods, namespaces) = (peer.get("podSelector"), peer.get("namespaceSelector"));
    let block = peer.get("ipBlock");
    label_selector(&pods, errors);
    label_selector(&namespaces, errors);
    let selects = pods.exists() || namespaces.exists();
    if block.exists() {
        address_block(&block, errors);
        if selects {
            errors.forbidden(peer, "may not specify both ipBlock and another peer");
        }
    } else if !selects {
        errors.required(peer, "must specify a peer");
    }
}

fn address_block(block: &Field<'_>, errors: &mut Errors) {
    let all = block.get("cidr");
    if all.is_empty() {
        return errors.required(&all, "");
    }
    let network = |range: Option<(IpAddr, u8)>| {
        let (first, length) = range?;
        IpNet::new(first, length).ok()
    };
    let Some(all) = network(address::range(&all, errors)) else {
        return;
    };
    for item in block.get("except").items() {
        if let Some(part) = network(address::range(&item, errors))
            && !(all.contains(&part.network()) && all.prefix_len() < part.prefix_len())
        {
            errors.invalid(&item, "must be a strict subset of `cidr`");
        }
    }
}

fn host(target: &Field<'_>, errors: &mut Errors) {
    let text = target.text();
    match text.contains('*') {
        true => errors.faults(target, name::wildcard_subdomain(&text)),
        false => errors.faults(target, name::subdomain(&text)),
    }
}

pub(super) fn ingress(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (new.get("metadata"), new.get("spec"));
    let (default, rules) = (spec.get("defaultBackend"), spec.get("rules"));
    if rules.is_empty() && !default.exists() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.invalid_as(&spec, BadValue::plain(rules.json()), detail);
    }
    if default.exists() {
        backend(&default, errors);
    }
    for rule in rules.items() {
        let name = rule.get("host");
        if !name.is_empty() {
            if name.text().parse::<IpAddr>().is_ok() {
                errors.invalid(&name, NO_HOST);
            }
            host(&name, errors);
        }
        let http = rule.get("http");
        let paths = http.get("paths");
        if http.exists() && paths.is_empty() {
            errors.required(&paths, "");
        }
        for path in paths.items() {
            ingress_path(&path, errors);
        }
    }
    for tls in spec.get("tls").items() {
        for name in tls.get("hosts").items() {
            host(&name, errors);
        }
        let secret = tls.get("secretName");
        if !secret.is_empty() {
            errors.faults(&secret, name::subdomain(&secret.text()));
        }
    }
    let class = spec.get("ingressClassName");
    if class.exists() {
        errors.faults(&class, name::subdomain(&class.text()));
    }
    let annotations = metadata.get("annotations");
    let noted = annotations.get(CLASS);
    if old.is_none() && noted.exists() && class.exists() && noted.text() != class.text() {
        let detail = "must match `ingressClassName` when both are specified";
        errors.push(FieldError::invalid(
            format!("annotations.{CLASS}"),
            noted.text(),
            detail,
        ));
    }
}

fn ingress_path(entry: &Field<'_>, errors: &mut Errors) {
    let (kind, path) = (entry.get("pathType"), entry.get("path"));
    if !kind.exists() {
        return errors.required(&kind, "pathType must be specified");
    }
    let text = path.text();
    let absolute = text.starts_with('/');
    match &*kind.text() {
        "Exact" | "Prefix" => {
            if !absolute {
                errors.invalid(&path, "must be an absolute path");
            }
            for bad in ["//", "/./", "/../", "%2f", "%2F"] {
                if text.contains(bad) {
                    errors.invalid(&path, format!("must not contain '{bad}'"));
                }
            }
            for bad in ["/..", "/."] {
                if text.ends_with(bad) {
                    errors.invalid(&path, format!("cannot end with '{bad}'"));
                }
            }
        }
        "ImplementationSpecific" if !text.is_empty() && !absolute => {
            errors.invalid(&path, "must be an absolute path");
        }
        "ImplementationSpecific" => {}
        _ => errors.not_supported(&kind, &["Exact", "ImplementationSpecific", "Prefix"]),
    }
    backend(&entry.get("backend"), errors);
}

fn backend(backend: &Field<'_>, errors: &mut Errors) {
    let (resource, service) = (backend.get("resource"), backend.get("service"));
    match (resource.exists(), service.exists()) {
        (true, true) => {
            let detail = "cannot set both resource and service backends";
            return errors.invalid_as(backend, "", detail);
        }
        (true, false) => return reference::object(&resource, errors),
        (false, false) => {
            return errors.invalid_as(backend, "", "resource or service backend is required");
        }
        (false, true) => {}
    }
    let called = service.get("name");
    match called.is_empty() {
        true => errors.required(&called, ""),
        false => errors.faults(&called, name::label(&called.text())),
    }
    let port = service.get("port");
    let (name, number) = (port.get("name"), port.get("number"));
    match (name.is_empty(), number.number().unwrap_or(0)) {
        (false, 0) => errors.faults(&name, name::port_name(&name.text())),
        (false, _) => errors.invalid_as(backend, "", "cannot set both port name & port number"),
        (true, 0) => errors.required(backend, "port name or number is required"),
        (true, n) => errors.faults(&number, name::port(n)),
    }
}

pub(super) fn ingress_status(new: &Field<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let balancer = status.get("loadBalancer");
    for entry in balancer.get("ingress").items() {
        let (at, host) = (entry.get("ip"), entry.get("hostname"));
        if !at.is_empty() {
            address(&at, errors);
        }
        if !host.is_empty() {
            errors.faults(&host, name::subdomain(&host.text()));
            if host.text().parse::<IpAddr>().is_ok() {
                errors.invalid(&host, NO_HOST);
            }
        }
    }
}

pub(super) fn ingress_class(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let controller = spec.get("controller");
    if let Some(old) = old {
        let before = old.get("spec");
        errors.unchanged(&controller, &before.get("controller"));
    }
    if controller.text().len() > MAX_CONTROLLER_BYTES {
        errors.too_long(&controller, MAX_CONTROLLER_BYTES);
    }
    prefixed_path(&controller, errors);
    let parameters = spec.get("parameters");
    if !parameters.exists() {
        return;
    }
    reference::object(&parameters, errors);
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    match &*scope.text() {
        _ if !scope.exists() => errors.required(&scope, ""),
        "Namespace" if !namespace.exists() => {
            errors.required(&namespace, "`parameters.scope` is set to 'Namespace'");
        }
        "Namespace" => errors.faults(&namespace, name::label(&namespace.text())),
        "Cluster" if namespace.exists() => {
            errors.forbidden(&namespace, "`parameters.scope` is set to 'Cluster'");
        }
        "Cluster" => {}
        _ => errors.not_supported(&scope, &["Cluster", "Namespace"]),
    }
}

pub(super) fn ip_address(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (new.get("metadata"), new.get("spec"));
    let parent = spec.get("parentRef");
    if let Some(old) = old {
        let before = old.get("spec");
        return errors.unchanged_as(
            &parent,
            &before.get("parentRef"),
            "networking.ParentReference",
        );
    }
    canonical_address(&metadata.get("name"), errors);
    if !parent.exists() {
        return errors.required(&parent, "");
    }
    let (group, namespace) = (parent.get("group"), parent.get("namespace"));
    if !group.is_empty() {
        errors.faults(&group, name::subdomain(&group.text()));
    }
    segment(&parent.get("resource"), errors);
    segment(&parent.get("name"), errors);
    if !namespace.is_empty() {
        segment(&namespace, errors);
    }
}

pub(super) fn service_range(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let ranges = spec.get("cidrs");
    if let Some(old) = old {
        let before = old.get("spec");
        let before = before.get("cidrs");
        let grows = before.len() == 1 && ranges.len() == 2;
        if before.len() != ranges.len() && !grows {
            return errors.invalid(&ranges, "field is immutable");
        }
        for (is, was) in ranges.items().zip(before.items()) {
            errors.unchanged(&is, &was);
        }
        if !grows {
            return;
        }
    }
    if ranges.is_empty() {
        return errors.required(&ranges, "at least one CIDR required");
    }
    if ranges.len() > 2 {
        let shown = format!("{{\"CIDRs\":{}}}", ranges.json());
        return errors.invalid_as(
            &ranges,
            BadValue::plain(shown),
            "may only hold up to 2 values",
        );
    }
    let found: Vec<_> = ranges
        .items()
        .filter_map(|range| address::range(&range, errors))
        .collect();
    if let [(a, _), (b, _)] = found[..]
        && a.is_ipv4() == b.is_ipv4()
    {
        let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.invalid(&ranges, detail);
    }
}
