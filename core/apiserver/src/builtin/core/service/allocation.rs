//! Allocates cluster IPs and node ports. Each allocation is a key of its own, so two servers
//! cannot allocate the same value. A node port is written in the Service's transaction. An
//! IPAddress is reserved before it, and `repair` deletes those that a crash leaves behind.
//!
//! Source: `pkg/registry/core/service/storage/alloc.go`.

mod addresses;
mod node_ports;

pub(super) use addresses::address_object;

use crate::{
    builtin::core::Settings,
    extend::{Context, restore},
    registry::text,
    request::Write,
    storage::{Claims, store_key},
};
use addresses::{cluster_ips, families, keeps_preferred_families};
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree, Value},
};
use std::{collections::BTreeSet, net::IpAddr};

pub(super) const ADDRESSES: &str = "networking.k8s.io/ipaddresses";
/// The resource of node port allocations. It is not served and exists only as a key prefix.
const PORTS: &str = "luthier/nodeports";

/// One write of a Service, with the ranges that it allocates from.
pub(super) struct Allocator<'a> {
    pub(super) cx: &'a Context,
    pub(super) settings: &'a Settings,
    pub(super) write: &'a Write<'a>,
}

impl Allocator<'_> {
    fn invalid(&self, errors: Vec<FieldError>) -> Status {
        Status::invalid("", "Service", self.write.name, errors)
    }
}

/// Allocates the cluster IPs and node ports of a Service, and returns the keys to create and
/// delete.
///
/// The order is Kubernetes': restore omitted values from the old Service, allocate addresses,
/// allocate ports, and release what is no longer needed. All other errors are left to validation.
pub(super) fn claim(allocator: &Allocator<'_>, new: &mut Tree) -> Result<Claims> {
    let root = new.root();
    let spec = new.object_at(root, "spec");
    let mut claims = Claims::default();
    let before = allocator
        .write
        .old
        .and_then(|old| Some((old, old.path(&["spec"])?)));
    if let Some((old, old_spec)) = before {
        keep_allocated(new, spec, old, old_spec);
    }
    pair_addresses(new, spec, before);
    let (had, had_ports) =
        before.map_or_else(Default::default, |(t, s)| (addresses(t, s), ports(t, s)));
    let kind = text(new, spec, "type");
    if kind != "ExternalName" && !keeps_preferred_families(new, spec, before) {
        families(allocator, new, spec, before)?;
        if before.is_none_or(|(old, spec)| text(old, spec, "type") == "ExternalName") {
            cluster_ips(allocator, new, spec, 0, &mut claims)?;
        } else if !had.is_empty() {
            cluster_ips(allocator, new, spec, had.len(), &mut claims)?;
        }
    }
    node_ports::allocate(allocator, new, spec, before, &mut claims)?;
    if let Some((old, old_spec)) = before {
        drop_unneeded(new, spec, old, old_spec);
    }
    if kind == "ExternalName"
        && matches!(
            &*text(new, spec, "internalTrafficPolicy"),
            "Cluster" | "Local"
        )
    {
        new.remove(spec, "internalTrafficPolicy");
    }
    let (has, has_ports) = (addresses(new, spec), ports(new, spec));
    let lost = had.iter().filter(|a| !has.contains(a));
    claims.free.extend(lost.map(|a| store_key(ADDRESSES, a)));
    let lost = had_ports.difference(&has_ports);
    claims
        .free
        .extend(lost.map(|p| store_key(PORTS, &p.to_string())));
    Ok(claims)
}

/// Returns the allocations that a deleted Service releases.
pub(super) fn release(old: &Tree) -> Claims {
    let mut claims = Claims::default();
    if let Some(spec) = old.path(&["spec"]) {
        claims.free = addresses(old, spec)
            .iter()
            .map(|a| store_key(ADDRESSES, a))
            .collect();
        let ports = ports(old, spec);
        claims
            .free
            .extend(ports.iter().map(|p| store_key(PORTS, &p.to_string())));
    }
    claims
}

fn port(tree: &Tree, at: NodeId, name: &str) -> Option<i64> {
    let n = tree.get(at, name).and_then(|at| tree.i64(at))?;
    (n != 0).then_some(n)
}

/// Returns the allocated cluster IPs, without the value `None`.
fn addresses(tree: &Tree, spec: NodeId) -> Vec<String> {
    let all = tree.get(spec, "clusterIPs");
    let all = all.into_iter().flat_map(|all| tree.items(all));
    all.filter_map(|at| tree.str(at))
        .filter(|a| a.parse::<IpAddr>().is_ok())
        .map(std::borrow::Cow::into_owned)
        .collect()
}

/// Returns all node ports, that for health checks too.
fn ports(tree: &Tree, spec: NodeId) -> BTreeSet<i64> {
    // An ExternalName can name node ports, and does not hold them.
    if !is_on_nodes(&text(tree, spec, "type")) {
        return BTreeSet::new();
    }
    let mut found = node_ports_of(tree, spec);
    found.extend(port(tree, spec, "healthCheckNodePort"));
    found
}

fn is_on_nodes(kind: &str) -> bool {
    matches!(kind, "NodePort" | "LoadBalancer")
}

fn has_node_ports(tree: &Tree, spec: NodeId) -> bool {
    match &*text(tree, spec, "type") {
        "NodePort" => true,
        "LoadBalancer" => {
            let switch = tree.get(spec, "allocateLoadBalancerNodePorts");
            switch.and_then(|at| tree.bool(at)) != Some(false)
        }
        _ => false,
    }
}

fn has_health_port(tree: &Tree, spec: NodeId) -> bool {
    text(tree, spec, "type") == "LoadBalancer"
        && text(tree, spec, "externalTrafficPolicy") == "Local"
}

/// Restores the allocated values that an update omits.
fn keep_allocated(new: &mut Tree, spec: NodeId, old: &Tree, old_spec: NodeId) {
    let external = |t: &Tree, s| text(t, s, "type") == "ExternalName";
    if !external(new, spec) && !external(old, old_spec) {
        for name in ["clusterIP", "clusterIPs"] {
            let given = new.get(spec, name);
            let empty = given.is_none_or(|at| new.is_empty(at) && text_of(new, at).is_empty());
            if let Some(value) = old.get(old_spec, name).filter(|_| empty) {
                new.graft(spec, name, old, value);
            }
        }
    }
    if has_node_ports(new, spec) && has_node_ports(old, old_spec) {
        let named = node_ports_of(new, spec);
        let old_ports = list(old, old_spec, "ports").into_iter();
        let known: Vec<(String, i64)> = old_ports
            .filter_map(|p| Some((text(old, p, "name"), port(old, p, "nodePort")?)))
            .collect();
        for item in list(new, spec, "ports") {
            let name = text(new, item, "name");
            if port(new, item, "nodePort").is_none()
                && let Some((_, p)) = known.iter().find(|(n, p)| *n == name && !named.contains(p))
            {
                new.set(item, "nodePort", *p);
            }
        }
    }
    if has_health_port(new, spec)
        && has_health_port(old, old_spec)
        && port(new, spec, "healthCheckNodePort").is_none()
        && let Some(p) = port(old, old_spec, "healthCheckNodePort")
    {
        new.set(spec, "healthCheckNodePort", p);
    }
}

/// Synchronizes `clusterIP` and `clusterIPs`. Old clients use only the first, so the list follows
/// it.
fn pair_addresses(new: &mut Tree, spec: NodeId, before: Option<(&Tree, NodeId)>) {
    let one = text(new, spec, "clusterIP");
    let all = texts(new, spec, "clusterIPs");
    if let Some((old, old_spec)) = before
        && all.is_empty()
        && one == text(old, old_spec, "clusterIP")
    {
        return restore(new, spec, old, old_spec, "clusterIPs");
    }
    let follows = match before {
        None => !one.is_empty() && all.is_empty(),
        Some((old, old_spec)) => {
            one != text(old, old_spec, "clusterIP") && all == texts(old, old_spec, "clusterIPs")
        }
    };
    if follows {
        new.remove(spec, "clusterIPs");
        if !one.is_empty() {
            let all = new.set(spec, "clusterIPs", Value::Array);
            new.push(all, &one);
        }
    }
}

/// Removes the fields that only the Service's old type needed, unless the client changed them too.
fn drop_unneeded(new: &mut Tree, spec: NodeId, old: &Tree, old_spec: NodeId) {
    let kind = text(new, spec, "type");
    let was = text(old, old_spec, "type");
    let same = |new: &Tree, field: &str| match (new.get(spec, field), old.get(old_spec, field)) {
        (Some(a), Some(b)) => new.equal(a, old, b),
        (a, b) => a.is_none() && b.is_none(),
    };
    let mut gone = Vec::new();
    if kind == "ExternalName" && was != "ExternalName" {
        if same(new, "clusterIP") && same(new, "clusterIPs") {
            gone.extend(["clusterIP", "clusterIPs"]);
        }
        gone.extend(
            ["ipFamilies", "ipFamilyPolicy"]
                .into_iter()
                .filter(|f| same(new, f)),
        );
    }
    if is_on_nodes(&was) && !is_on_nodes(&kind) {
        let before = node_ports_of(old, old_spec);
        if node_ports_of(new, spec).is_subset(&before) {
            for item in list(new, spec, "ports") {
                new.remove(item, "nodePort");
            }
        }
    }
    if has_health_port(old, old_spec) && !has_health_port(new, spec) {
        gone.extend(Some("healthCheckNodePort").filter(|f| same(new, f)));
    }
    if was == "LoadBalancer" && kind != "LoadBalancer" {
        let fields = ["allocateLoadBalancerNodePorts", "loadBalancerClass"];
        gone.extend(fields.into_iter().filter(|f| same(new, f)));
    }
    let outside = |tree: &Tree, spec, kind: &str| {
        is_on_nodes(kind) || kind == "ClusterIP" && !list(tree, spec, "externalIPs").is_empty()
    };
    if outside(old, old_spec, &was) && !outside(new, spec, &kind) {
        gone.extend(Some("externalTrafficPolicy").filter(|f| same(new, f)));
    }
    for field in gone {
        new.remove(spec, field);
    }
    if kind != "LoadBalancer" {
        let status = new.object_at(new.root(), "status");
        new.set(status, "loadBalancer", Value::Object);
    }
}

fn list(tree: &Tree, at: NodeId, name: &str) -> Vec<NodeId> {
    let list = tree.get(at, name).into_iter();
    list.flat_map(|list| tree.items(list)).collect()
}

fn texts(tree: &Tree, at: NodeId, name: &str) -> Vec<String> {
    let items = list(tree, at, name).into_iter();
    items.map(|item| text_of(tree, item)).collect()
}

fn node_ports_of(tree: &Tree, spec: NodeId) -> BTreeSet<i64> {
    let ports = list(tree, spec, "ports").into_iter();
    ports.filter_map(|p| port(tree, p, "nodePort")).collect()
}

fn text_of(tree: &Tree, at: NodeId) -> String {
    tree.str(at).unwrap_or_default().into_owned()
}
