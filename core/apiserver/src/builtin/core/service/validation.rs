//! Validates Services.
//!
//! Source: `validateService` in `pkg/apis/core/validation/validation.go`.

use crate::{
    builtin::core::pod::{PROTOCOLS, port_or_name},
    validation::{
        Errors, Field,
        address::{self, address, reachable},
        metadata::labels,
        name,
    },
};
use luthier_object::{
    status::{BadValue, FieldError},
    tree::Tree,
};
use std::{collections::BTreeSet, net::IpAddr};

pub(super) const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
pub(super) const MODE: &str = "service.kubernetes.io/topology-mode";
const RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const ONLY_BALANCED: &str = "may only be used when `type` is 'LoadBalancer'";
const MAX_AFFINITY_SECONDS: i64 = 86_400;

fn is_headless(spec: &Field<'_>) -> bool {
    let addresses = spec.get("clusterIPs");
    addresses.texts() == ["None"]
}

fn health_checked(spec: &Field<'_>) -> bool {
    let local = spec.get("externalTrafficPolicy").text() == "Local";
    local && spec.get("type").text() == "LoadBalancer"
}

pub(super) fn validate(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    loopback: bool,
    errors: &mut Errors,
) {
    if let Some(old) = old {
        update(new, old, errors);
    }
    let annotations = new.dig("metadata.annotations");
    let (hints, mode) = (annotations.key(HINTS), annotations.key(MODE));
    if hints.exists() && mode.exists() && !hints.same(&mode) {
        errors.invalid(
            &mode,
            format!("must match annotations[{HINTS}] when both are specified"),
        );
    }
    let spec = new.get("spec");
    let kind = spec.get("type").text();
    let headless = is_headless(&spec);
    let balanced = kind == "LoadBalancer";
    let (ports, addresses) = (spec.get("ports"), spec.get("clusterIPs"));
    if ports.is_empty() && !headless && kind != "ExternalName" {
        errors.required(&ports, "");
    }
    match &*kind {
        "LoadBalancer" | "NodePort" if headless => {
            let first = addresses.items().next();
            let detail = format!("may not be set to 'None' for {kind} services");
            errors.invalid(&first.unwrap_or(addresses), detail);
        }
        "ExternalName" => external_name(&spec, errors),
        _ => {}
    }
    service_ports(&ports, errors);
    labels(&spec.get("selector"), errors);
    affinity(&spec, errors);
    if kind != "ExternalName" {
        cluster_addresses(&spec, old.map(|old| old.peek("spec")), errors);
    }
    let before = old.map(|old| old.get("spec"));
    let was = before.as_ref().map(|before| before.get("externalIPs"));
    let was: BTreeSet<_> = was.iter().flat_map(|was| was.texts()).collect();
    for one in spec.get("externalIPs").items() {
        let known = was.contains(&one.text());
        let count = errors.0.len();
        if !known {
            address(&one, errors);
        }
        if errors.0.len() == count {
            reachable(&one, loopback, errors);
        }
    }
    let kinds = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
    errors.one_of(&spec.get("type"), &kinds);
    port_numbers(&ports, &kind, errors);
    source_ranges(new, old, balanced, errors);
    let allocates = spec.get("allocateLoadBalancerNodePorts");
    if allocates.exists() && !balanced {
        errors.forbidden(&allocates, ONLY_BALANCED);
    } else if !allocates.exists() && balanced {
        errors.required(&allocates.called("allocateLoadBalancerNodePorts"), "");
    }
    balancer_class(&spec, errors);
    traffic(&spec, &kind, errors);
}

fn balancer_class(spec: &Field<'_>, errors: &mut Errors) {
    let class = spec.get("loadBalancerClass");
    if class.exists() && spec.get("type").is("LoadBalancer") {
        errors.faults(&class, name::qualified(&class.text()));
    } else if class.exists() {
        errors.forbidden(&class, ONLY_BALANCED);
    }
}

fn external_name(spec: &Field<'_>, errors: &mut Errors) {
    for (field, set) in [
        ("clusterIPs", !spec.get("clusterIPs").is_empty()),
        ("ipFamilies", !spec.get("ipFamilies").is_empty()),
        ("ipFamilyPolicy", spec.get("ipFamilyPolicy").exists()),
    ] {
        if set {
            errors.forbidden(&spec.get(field), "may not be set for ExternalName services");
        }
    }
    let target = spec.get("externalName");
    let text = target.text();
    let text = text.strip_suffix('.').unwrap_or(&text);
    if text.is_empty() {
        errors.required(&target, "");
    } else {
        errors.faults_of(&target, text, name::subdomain(text));
    }
}

fn service_ports(ports: &Field<'_>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    let needs_names = ports.len() > 1;
    for port in ports.items() {
        port_name(&port, needs_names, errors);
        let called = port.get("name");
        if !called.is_empty() && !names.insert(called.text().into_owned()) {
            errors.duplicate(&called);
        }
        port_number(&port, errors);
        port_or_name(&port.get("targetPort"), errors);
        let protocol = port.get("appProtocol");
        if protocol.exists() {
            errors.faults(&protocol, name::qualified(&protocol.text()));
        }
    }
}

pub(crate) fn port_name(port: &Field<'_>, required: bool, errors: &mut Errors) {
    let called = port.get("name");
    if !called.is_empty() {
        errors.faults(&called, name::label(&called.text()));
    } else if required {
        errors.required(&called, "");
    }
}

pub(crate) fn port_number(port: &Field<'_>, errors: &mut Errors) {
    let number = port.get("port");
    let value = number.number().unwrap_or(0);
    for fault in name::port(value) {
        errors.invalid_as(&number, value, fault);
    }
    errors.one_of(&port.get("protocol"), &PROTOCOLS);
}

/// Rejects node ports and service ports that occur twice with the same protocol.
fn port_numbers(ports: &Field<'_>, kind: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let node_port = port.get("nodePort");
        let Some(number) = node_port.number().filter(|n| *n != 0) else {
            continue;
        };
        if kind == "ClusterIP" {
            errors.forbidden(&node_port, "may not be used when `type` is 'ClusterIP'");
        }
        if !seen.insert((port.get("protocol").text().into_owned(), number)) {
            errors.duplicate(&node_port);
        }
    }
    seen.clear();
    for port in ports.items() {
        let (protocol, number) = (port.get("protocol"), port.get("port"));
        let number = number.number().unwrap_or(0);
        if !seen.insert((protocol.text().into_owned(), number)) {
            let shown = format!("{number}/{}", protocol.text());
            errors.push(FieldError::duplicate(port.path(), BadValue::plain(shown)));
        }
    }
}

fn affinity(spec: &Field<'_>, errors: &mut Errors) {
    let (kind, config) = (
        spec.get("sessionAffinity"),
        spec.get("sessionAffinityConfig"),
    );
    errors.one_of(&kind, &["ClientIP", "None"]);
    match &*kind.text() {
        "None" if config.exists() => {
            errors.forbidden(&config, "must not be set when session affinity is None");
        }
        "ClientIP" => {
            let client = config.get("clientIP");
            let seconds = client.get("timeoutSeconds");
            for part in [&config, &client, &seconds] {
                if !part.exists() {
                    return errors.required(part, "when session affinity type is ClientIP");
                }
            }
            if !(1..=MAX_AFFINITY_SECONDS).contains(&seconds.number().unwrap_or(0)) {
                let detail = format!("must be greater than 0 and less than {MAX_AFFINITY_SECONDS}");
                errors.invalid(&seconds, detail);
            }
        }
        _ => {}
    }
}

pub(super) fn cluster_addresses(spec: &Field<'_>, old: Option<Field<'_>>, errors: &mut Errors) {
    let (one, all) = (spec.get("clusterIP"), spec.get("clusterIPs"));
    let first = all.items().next().map(|first| first.text());
    match (one.is_empty(), first) {
        (false, None) => errors.required(&all, ""),
        (false, Some(first)) if first != one.text() => {
            errors.invalid(&all, "first value must match `clusterIP`");
        }
        (true, Some(_)) => {
            errors.invalid(&all, "must be empty when `clusterIP` is not specified");
        }
        _ => {}
    }
    let families = spec.get("ipFamilies");
    let mut seen = BTreeSet::new();
    for family in families.items() {
        if !["IPv4", "IPv6"].contains(&&*family.text()) {
            errors.not_supported(&family, &["IPv4", "IPv6"]);
        }
        if !seen.insert(family.text().into_owned()) {
            errors.duplicate(&family);
        }
    }
    let policy = spec.get("ipFamilyPolicy");
    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    if policy.exists() && !policies.contains(&&*policy.text()) {
        errors.not_supported(&policy, &policies);
    }
    let before = errors.0.len();
    let held = old
        .map(|old| old.peek("clusterIPs").texts())
        .unwrap_or_default();
    let mut found = Vec::new();
    for (i, item) in all.items().enumerate() {
        if i == 0 && item.text() == "None" {
            if all.len() > 1 {
                errors.invalid(&all, "'None' must be the first and only value");
            }
            continue;
        }
        found.extend(if held.contains(&item.text()) {
            item.text().parse().ok()
        } else {
            address(&item, errors)
        });
    }
    let good = errors.0.len() == before;
    if all.len() > 2 {
        errors.invalid(&all, "may only hold up to 2 values");
    }
    if !good {
        return;
    }
    if all.len() > 1 && found.iter().all(IpAddr::is_ipv4) == found.iter().any(IpAddr::is_ipv4) {
        let detail = "may specify no more than one IP for each IP family";
        errors.invalid(&all, detail);
    }
    if is_headless(spec) {
        return;
    }
    for ((i, item), (family, address)) in all.items().enumerate().zip(families.items().zip(&found))
    {
        let is = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let wanted = family.text();
        if matches!(&*wanted, "IPv4" | "IPv6") && wanted != is {
            let article = format!("expected an {wanted} value as indicated by `ipFamilies[{i}]`");
            errors.invalid(&item, article);
        }
    }
}

fn source_ranges(
    service: &Field<'_>,
    old: Option<&Field<'_>>,
    balanced: bool,
    errors: &mut Errors,
) {
    let annotations = service.dig("metadata.annotations");
    let ranges = service
        .peek("spec.loadBalancerSourceRanges")
        .called("spec.LoadBalancerSourceRanges");
    let annotation = annotations.key(RANGES);
    let used = if ranges.is_empty() {
        &annotation
    } else {
        &ranges
    };
    if used.exists() && !balanced {
        errors.forbidden(used, ONLY_BALANCED);
    }
    let known = BTreeSet::from_iter(
        old.iter()
            .flat_map(|old| old.peek("spec.loadBalancerSourceRanges").texts()),
    );
    for range in ranges
        .items()
        .filter(|range| !known.contains(&range.text()))
    {
        padded_range(&range, &range.text(), errors);
    }
    let is_changed = old.is_none_or(|old| {
        !old.peek("metadata.annotations")
            .key(RANGES)
            .same(&annotation)
    });
    if ranges.is_empty() && is_changed && !annotation.text().trim().is_empty() {
        for range in annotation.text().split(',') {
            padded_range(&annotation, range, errors);
        }
    }
}

/// Validates a CIDR that may have spaces around it.
fn padded_range(field: &Field<'_>, text: &str, errors: &mut Errors) {
    let mut trimmed = Tree::object();
    trimmed.replace(trimmed.root(), text.trim());
    address::range(&Field::root(&trimmed).reported_at(field), errors);
}

fn traffic(spec: &Field<'_>, kind: &str, errors: &mut Errors) {
    let external = spec.get("externalTrafficPolicy");
    let outside = matches!(kind, "LoadBalancer" | "NodePort")
        || kind == "ClusterIP" && !spec.get("externalIPs").is_empty();
    if outside {
        errors.one_of(&external, &["Cluster", "Local"]);
    } else if !external.is_empty() {
        errors.invalid(
            &external,
            "may only be set for externally-accessible services",
        );
    }
    let health = spec.get("healthCheckNodePort");
    let port = health.number().unwrap_or(0);
    match (health_checked(spec), port) {
        (false, 0) => {}
        (false, _) => errors.invalid(
            &health,
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'",
        ),
        (true, 0) => errors.required(&health, ""),
        (true, port) => errors.faults(&health, name::port(port)),
    }
    let internal = spec.get("internalTrafficPolicy");
    let inside = matches!(kind, "ClusterIP" | "NodePort" | "LoadBalancer");
    if !internal.exists() && inside {
        errors.required(&internal, "");
    } else if internal.exists() && !["Cluster", "Local"].contains(&&*internal.text()) {
        errors.not_supported(&internal, &["Cluster", "Local"]);
    }
    let spread = spec.get("trafficDistribution");
    let known = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    if spread.exists() && !known.contains(&&*spread.text()) {
        errors.not_supported(&spread, &known);
    }
}

fn update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (spec, before) = (new.get("spec"), old.get("spec"));
    let kinds = [spec.get("type").text(), before.get("type").text()];
    if !kinds.iter().any(|k| k == "ExternalName") {
        let headless = [is_headless(&spec), is_headless(&before)];
        if headless != [true, true] {
            keeps(&spec, &before, "clusterIPs", "clusterIP", errors);
        }
        if headless == [false, false] {
            keeps(&spec, &before, "ipFamilies", "ipFamily", errors);
        }
    }
    let class = spec.get("loadBalancerClass");
    let balanced = kinds.iter().all(|k| k == "LoadBalancer");
    let old_class = before.get("loadBalancerClass");
    if balanced && (class.exists() != old_class.exists() || !class.same(&old_class)) {
        let shown = class.shown_or_null();
        errors.invalid_as(&class, shown, "may not change once set");
    }
    balancer_class(&spec, errors);
    let port = spec.get("healthCheckNodePort");
    if health_checked(&spec)
        && health_checked(&before)
        && !port.same(&before.get("healthCheckNodePort"))
    {
        errors.forbidden(&port, "field is immutable");
    }
}

/// Requires that the first value of a list is unchanged. A second may be added or removed.
fn keeps(new: &Field<'_>, old: &Field<'_>, field: &str, one: &str, errors: &mut Errors) {
    let (new_list, old_list) = (new.get(field), old.get(field));
    let (is, was) = (new_list.texts(), old_list.texts());
    let shown = || new_list.shown_or_null();
    let path = |i: usize| format!("spec.{field}[{i}]");
    let mut changed = |i: usize, detail: &str| {
        errors.push(FieldError::invalid(path(i), shown(), detail));
    };
    if is.len() == was.len() {
        for i in (0..is.len()).filter(|i| is[*i] != was[*i]) {
            changed(
                if field == "ipFamilies" { 0 } else { i },
                "may not change once set",
            );
        }
        return;
    }
    match (is.first(), was.first()) {
        (None, Some(_)) => changed(0, &format!("primary {one} can not be unset")),
        (Some(is), Some(was)) if is != was => changed(0, "may not change once set"),
        _ => {}
    }
    let policy = new.get("ipFamilyPolicy");
    if is.len() == 1 && was.len() > 1 && policy.text() != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {one}");
        errors.invalid(&policy, detail);
    }
}

pub(super) fn validate_status(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (spec, status) = (new.get("spec"), new.get("status"));
    let balancer = status.get("loadBalancer");
    let ingress = balancer.get("ingress");
    if spec.get("type").text() != "LoadBalancer" && !ingress.is_empty() {
        let detail = "may only be used when `spec.type` is 'LoadBalancer'";
        return errors.forbidden(&ingress, detail);
    }
    let earlier = old
        .iter()
        .flat_map(|old| old.peek("status.loadBalancer.ingress").each());
    let known = BTreeSet::from_iter(earlier.map(|entry| entry.peek("ip").text()));
    for entry in ingress.items() {
        let (at, mode, host) = (entry.get("ip"), entry.get("ipMode"), entry.get("hostname"));
        if !at.is_empty() && !known.contains(&at.text()) {
            address(&at, errors);
        }
        if !mode.exists() && !at.is_empty() {
            errors.required(&mode, "must be specified when `ip` is set");
        } else if mode.exists() && at.is_empty() {
            errors.forbidden(&mode, "may not be specified when `ip` is not set");
        } else if mode.exists() && !["Proxy", "VIP"].contains(&&*mode.text()) {
            errors.not_supported(&mode, &["Proxy", "VIP"]);
        }
        if !host.is_empty() {
            errors.faults(&host, name::subdomain(&host.text()));
            if address::parse(&host.text()).is_some() {
                errors.invalid(&host, "must be a DNS name, not an IP address");
            }
        }
    }
}
