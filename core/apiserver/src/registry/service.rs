//! Allocates cluster IPs and node ports. Each allocation is a key of its own, written in one
//! transaction with the Service, so two servers cannot allocate the same value and a crash leaks
//! none.

use super::{Call, commit::Claims, create::metadata};
use crate::{
    server::store_key,
    status::{BadValue, FieldError, Result, Status},
    tree::{NodeId, Tree, Value, quote},
};
use ipnet::IpNet;
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
};

const ADDRESSES: &str = "networking.k8s.io/ipaddresses";
/// The resource of node port allocations. It is not served and exists only as a key prefix.
const PORTS: &str = "luthier/nodeports";

/// The ranges from which Services get cluster IPs and node ports.
#[derive(Clone, Debug)]
pub struct ServiceRanges {
    /// The network from which cluster IPs are allocated.
    pub addresses: ipnet::IpNet,
    /// The range from which node ports are allocated.
    pub ports: RangeInclusive<u16>,
}

impl Default for ServiceRanges {
    fn default() -> Self {
        Self {
            addresses: ipnet::IpNet::new(Ipv4Addr::new(10, 96, 0, 0).into(), 12)
                .expect("a prefix of 12 fits IPv4"),
            ports: 30000..=32767,
        }
    }
}

/// Allocates the cluster IPs and node ports of a Service, and returns the keys to create and
/// delete.
///
/// The order is Kubernetes': restore omitted values from the old Service, allocate addresses,
/// allocate ports, and release what is no longer needed. All other errors are left to validation.
pub(super) fn claim(call: &Call, new: &mut Tree, old: Option<&Tree>) -> Result<Claims> {
    if call.resource != "/services" || !call.subresource().is_empty() {
        return Ok(Claims::default());
    }
    let root = new.root();
    let spec = new.object_at(root, "spec");
    let mut claims = Claims::default();
    let before = old.and_then(|old| Some((old, old.path(&["spec"])?)));
    if let Some((old, old_spec)) = before {
        keep_allocated(new, spec, old, old_spec);
    }
    pair_addresses(new, spec, before);
    let (had, had_ports) =
        before.map_or_else(Default::default, |(t, s)| (addresses(t, s), ports(t, s)));
    let kind = text(new, spec, "type");
    if kind != "ExternalName" && !keeps_preferred_families(new, spec, before) {
        families(call, new, spec, before)?;
        if before.is_none_or(|(old, spec)| text(old, spec, "type") == "ExternalName") {
            cluster_ips(call, new, spec, 0, &mut claims)?;
        } else if !had.is_empty() {
            cluster_ips(call, new, spec, had.len(), &mut claims)?;
        }
    }
    node_ports(call, new, spec, &had_ports, before.is_none(), &mut claims)?;
    if let Some((old, old_spec)) = before {
        drop_unneeded(new, spec, old, old_spec);
    }
    if kind == "ExternalName" && text(new, spec, "internalTrafficPolicy") == "Cluster" {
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
pub(super) fn release(call: &Call, old: &Tree) -> Claims {
    let mut claims = Claims::default();
    if let Some(spec) = old.path(&["spec"]).filter(|_| call.resource == "/services") {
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

fn text(tree: &Tree, at: NodeId, name: &str) -> String {
    tree.field_str(at, name).unwrap_or_default().into_owned()
}

fn port(tree: &Tree, at: NodeId, name: &str) -> Option<u16> {
    let n = tree.get(at, name).and_then(|at| tree.i64(at))?;
    u16::try_from(n).ok().filter(|p| *p > 0)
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
fn ports(tree: &Tree, spec: NodeId) -> BTreeSet<u16> {
    let all = tree
        .get(spec, "ports")
        .into_iter()
        .flat_map(|all| tree.items(all));
    let mut found: BTreeSet<u16> = all.filter_map(|p| port(tree, p, "nodePort")).collect();
    found.extend(port(tree, spec, "healthCheckNodePort"));
    found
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
    let has_type = |t: &Tree, s| matches!(&*text(t, s, "type"), "NodePort" | "LoadBalancer");
    if has_type(new, spec) && has_type(old, old_spec) {
        let named = node_ports_of(new, spec);
        let old_ports = list(old, old_spec, "ports").into_iter();
        let known: Vec<(String, u16)> = old_ports
            .filter_map(|p| Some((text(old, p, "name"), port(old, p, "nodePort")?)))
            .collect();
        for item in list(new, spec, "ports") {
            let name = text(new, item, "name");
            if port(new, item, "nodePort").is_none()
                && let Some((_, p)) = known.iter().find(|(n, p)| *n == name && !named.contains(p))
            {
                new.set(item, "nodePort", i64::from(*p));
            }
        }
    }
    if has_health_port(new, spec)
        && has_health_port(old, old_spec)
        && port(new, spec, "healthCheckNodePort").is_none()
        && let Some(p) = port(old, old_spec, "healthCheckNodePort")
    {
        new.set(spec, "healthCheckNodePort", i64::from(p));
    }
}

/// Synchronizes `clusterIP` and `clusterIPs`. Old clients use only the first, so the list follows
/// it.
fn pair_addresses(new: &mut Tree, spec: NodeId, before: Option<(&Tree, NodeId)>) {
    let one = text(new, spec, "clusterIP");
    let all = texts(new, spec, "clusterIPs");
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
        if same(new, "clusterIPs") {
            gone.extend(["clusterIP", "clusterIPs"]);
        }
        gone.extend(
            ["ipFamilies", "ipFamilyPolicy"]
                .into_iter()
                .filter(|f| same(new, f)),
        );
    }
    let on_nodes = |kind: &str| matches!(kind, "NodePort" | "LoadBalancer");
    if on_nodes(&was) && !on_nodes(&kind) {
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
        on_nodes(kind) || kind == "ClusterIP" && !list(tree, spec, "externalIPs").is_empty()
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

fn node_ports_of(tree: &Tree, spec: NodeId) -> BTreeSet<u16> {
    let ports = list(tree, spec, "ports").into_iter();
    ports.filter_map(|p| port(tree, p, "nodePort")).collect()
}

fn text_of(tree: &Tree, at: NodeId) -> String {
    tree.str(at).unwrap_or_default().into_owned()
}

/// Returns whether an update leaves the addresses of a `PreferDualStack` Service as they are. Such
/// a Service does not gain or lose an address because the cluster's ranges have changed.
fn keeps_preferred_families(new: &Tree, spec: NodeId, before: Option<(&Tree, NodeId)>) -> bool {
    before.is_some_and(|(old, old_spec)| {
        let same_text = |field: &&str| text(new, spec, field) == text(old, old_spec, field);
        let same_list = |field: &&str| texts(new, spec, field) == texts(old, old_spec, field);
        text(new, spec, "ipFamilyPolicy") == "PreferDualStack"
            && ["type", "ipFamilyPolicy"].iter().all(same_text)
            && ["clusterIPs", "ipFamilies"].iter().all(same_list)
    })
}

/// Sets the IP families of a Service from its policy, its cluster IPs and the cluster's ranges.
fn families(
    call: &Call,
    new: &mut Tree,
    spec: NodeId,
    before: Option<(&Tree, NodeId)>,
) -> Result<()> {
    let (own, other) = match call.server.ranges.addresses.addr() {
        IpAddr::V4(_) => ("IPv4", "IPv6"),
        IpAddr::V6(_) => ("IPv6", "IPv4"),
    };
    let selects = new.get(spec, "selector").is_some_and(|s| !new.is_empty(s));
    let headless = text(new, spec, "clusterIP") == "None" && !selects;
    if text(new, spec, "ipFamilyPolicy").is_empty() {
        let had = before.map(|(old, spec)| text(old, spec, "ipFamilyPolicy"));
        let policy = match had.filter(|had| !had.is_empty()) {
            Some(had) => had,
            None if headless => "RequireDualStack".into(),
            None => "SingleStack".into(),
        };
        new.set(spec, "ipFamilyPolicy", &policy);
    }
    let policy = text(new, spec, "ipFamilyPolicy");
    let at = metadata(new);
    let name = text(new, at, "name");
    let refuse = |errors: Vec<FieldError>| match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid("", "Service", &name, errors)),
    };
    refuse(crate::validation::service_addresses(new))?;
    let mut errors = Vec::new();
    let mut wrong = |detail: &str| {
        errors.push(FieldError::invalid("spec.ipFamilyPolicy", &policy, detail));
    };
    let lists = [("clusterIPs", "cluster IP"), ("ipFamilies", "IP family")];
    if let Some((old, old_spec)) = before {
        for (field, what) in lists {
            let (is, was) = (texts(new, spec, field), texts(old, old_spec, field));
            let keep = was.first().filter(|_| is.len() > 1 && is == was);
            if let Some(first) = keep.filter(|_| policy == "SingleStack") {
                let all = new.set(spec, field, Value::Array);
                new.push(all, first);
            } else if policy != "SingleStack" && !is.is_empty() && is.len() < was.len() {
                wrong(&format!(
                    "must be 'SingleStack' to release the secondary {what}"
                ));
            }
        }
    }
    for (field, what) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if policy == "SingleStack" && list(new, spec, field).len() == 2 {
            wrong(&format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            ));
        }
    }
    let given = texts(new, spec, "clusterIPs");
    let mut families = texts(new, spec, "ipFamilies");
    for (i, ip) in given.iter().enumerate().skip(families.len()) {
        let Ok(ip) = ip.parse::<IpAddr>() else { break };
        let family = family_of(ip);
        if range_of(call, family).is_some() {
            families.push(family.into());
        } else {
            let shown = new
                .get(spec, "clusterIPs")
                .map(|at| BadValue::node(new, at));
            errors.push(FieldError::invalid(
                format!("spec.clusterIPs[{i}]"),
                shown.unwrap_or_else(|| BadValue::plain("null")),
                format!("{family} is not configured on this cluster"),
            ));
        }
    }
    refuse(std::mem::take(&mut errors))?;
    let is_dual = call.server.secondary_range.is_some();
    if !headless {
        if policy == "RequireDualStack" && !is_dual {
            let why = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid("spec.ipFamilyPolicy", &policy, why));
        }
        for (i, family) in families
            .iter()
            .enumerate()
            .filter(|(_, f)| range_of(call, f).is_none())
        {
            let path = format!("spec.ipFamilies[{i}]");
            let why = "not configured on this cluster";
            errors.push(FieldError::invalid(path, family, why));
        }
        refuse(errors)?;
    }
    if families.is_empty() {
        families.push(own.into());
    }
    if families.len() == 1 && policy != "SingleStack" && (headless || is_dual) {
        families.push(if families[0] == own { other } else { own }.into());
    }
    let all = new.set(spec, "ipFamilies", Value::Array);
    for family in &families {
        new.push(all, family);
    }
    Ok(())
}

/// Returns the range of an IP family, if the cluster has one.
fn range_of(call: &Call, family: &str) -> Option<IpNet> {
    let server = &call.server;
    let mut ranges = std::iter::once(server.ranges.addresses).chain(server.secondary_range);
    ranges.find(|range| family_of(range.addr()) == family)
}

fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Allocates a cluster IP for each family of a Service but the first `kept`, which have theirs.
fn cluster_ips(
    call: &Call,
    new: &mut Tree,
    spec: NodeId,
    kept: usize,
    claims: &mut Claims,
) -> Result<()> {
    let mut ips = texts(new, spec, "clusterIPs");
    let families = texts(new, spec, "ipFamilies");
    // A headless Service has no address, and a malformed one is left for validation to reject.
    let is_other = |ip: &String| !ip.is_empty() && ip.parse::<IpAddr>().is_err();
    if families.len() <= kept || ips.iter().any(is_other) {
        return Ok(());
    }
    let at = metadata(new);
    let name = text(new, at, "name");
    ips.resize(ips.len().max(families.len()), String::new());
    for (i, family) in families.iter().enumerate().skip(kept) {
        let chosen = choose_address(call, family, ips[i].parse().ok()).map_err(|why| {
            let shown = BadValue::plain(serde_json::json!(ips).to_string());
            let error = FieldError::invalid("spec.clusterIPs", shown, why);
            Status::invalid("", "Service", &name, vec![error])
        })?;
        take_address(call, &name, chosen, claims);
        ips[i] = chosen.to_string();
    }
    if kept == 0 {
        new.set(spec, "clusterIP", &ips[0]);
    }
    let all = new.set(spec, "clusterIPs", Value::Array);
    for ip in &ips {
        new.push(all, ip);
    }
    Ok(())
}

/// Chooses the requested cluster IP, or a free one of `family`.
fn choose_address(
    call: &Call,
    family: &str,
    wanted: Option<IpAddr>,
) -> std::result::Result<IpAddr, String> {
    let range = range_of(call, family);
    let range = range.ok_or_else(|| format!("{family} is not configured on this cluster"))?;
    let view = call.server.view();
    let taken = view.collection(ADDRESSES);
    let is_taken = |ip: IpAddr| taken.get("", &ip.to_string()).is_some();
    let is_reserved = |ip: IpAddr| ip == range.network() || ip.is_ipv4() && ip == range.broadcast();
    match wanted {
        Some(ip) if !range.contains(&ip) || is_reserved(ip) => Err(format!(
            "failed to allocate IP {ip}: the provided IP ({ip}) is not in the valid range. The range of valid IPs is {range}"
        )),
        Some(ip) if is_taken(ip) => Err(format!(
            "failed to allocate IP {ip}: provided IP is already allocated"
        )),
        Some(ip) => Ok(ip),
        None if call.request.dry_run() => Ok(range.network()),
        None => free_address(call, range, is_taken)
            .ok_or_else(|| "failed to allocate IP: range is full".to_owned()),
    }
}

/// Claims the IPAddress object of a cluster IP for the Service `name`.
fn take_address(call: &Call, name: &str, address: IpAddr, claims: &mut Claims) {
    let (chosen, family) = (address.to_string(), family_of(address));
    let (uid, time) = (call.server.uid(), call.server.time());
    let mut parent = Vec::new();
    quote(name, &mut parent);
    let parent = String::from_utf8_lossy(&parent).into_owned();
    let object = format!(
        r#"{{"kind":"IPAddress","apiVersion":"networking.k8s.io/v1","metadata":{{"name":"{chosen}","uid":"{uid}","creationTimestamp":"{time}","labels":{{"ipaddress.kubernetes.io/ip-family":"{family}","ipaddress.kubernetes.io/managed-by":"ipallocator.k8s.io"}}}},"spec":{{"parentRef":{{"resource":"services","namespace":"{}","name":{parent}}}}}}}"#,
        call.namespace(),
    );
    claims
        .take
        .push((store_key(ADDRESSES, &chosen), object.into()));
}

/// Returns a free address from the upper part of the range. The lower part is left for explicit
/// requests (KEP-3070).
fn free_address(call: &Call, range: IpNet, is_taken: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
    let bits = u32::from(range.max_prefix_len() - range.prefix_len()).min(31);
    // Excludes the network and broadcast addresses.
    let size = (1u64 << bits).saturating_sub(2);
    if size == 0 {
        return None;
    }
    let low = match size / 16 {
        0 => 0,
        part => part.clamp(16, 256).min(size - 1),
    };
    let nth = |i: u64| match range.network() {
        IpAddr::V4(a) => IpAddr::V4(Ipv4Addr::from(u32::from(a) + 1 + i as u32)),
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) + 1 + u128::from(i)).into()),
    };
    let start = call.server.draw(size - low);
    let upper = (0..size - low).map(|i| low + (start + i) % (size - low));
    upper.chain(0..low).map(nth).find(|ip| !is_taken(*ip))
}

/// Allocates the node ports of a Service and of its health check. In a new Service, both protocols
/// of a port share one node port.
fn node_ports(
    call: &Call,
    new: &mut Tree,
    spec: NodeId,
    had: &BTreeSet<u16>,
    creates: bool,
    claims: &mut Claims,
) -> Result<()> {
    if !matches!(&*text(new, spec, "type"), "NodePort" | "LoadBalancer") {
        return Ok(());
    }
    let mut mine = had.clone();
    let items = list(new, spec, "ports");
    let allocates = has_node_ports(new, spec);
    let asked: Vec<(i64, u16)> = items
        .iter()
        .filter_map(|item| Some((number(new, *item), port(new, *item, "nodePort")?)))
        .collect();
    let mut given: Vec<(i64, u16)> = Vec::new();
    for (i, item) in items.into_iter().enumerate() {
        let (wanted, number) = (port(new, item, "nodePort"), number(new, item));
        if wanted.is_none() && !allocates {
            continue;
        }
        let of = |all: &[(i64, u16)]| all.iter().find(|(n, _)| *n == number).map(|(_, p)| *p);
        let shared = if creates {
            of(&given).or_else(|| of(&asked))
        } else {
            None
        };
        let chosen = match choose(call, wanted.or(shared), &mine) {
            Ok(chosen) => chosen,
            Err(Some(why)) => {
                let at = metadata(new);
                let path = format!("spec.ports[{i}].nodePort");
                let shown = i64::from(wanted.or(shared).unwrap_or_default());
                let error = FieldError::invalid(path, shown, why);
                let name = text(new, at, "name");
                return Err(Status::invalid("", "Service", &name, vec![error]));
            }
            Err(None) => {
                let why = "failed to allocate a nodePort: range is full";
                return Err(Status::internal(why));
            }
        };
        given.push((number, chosen));
        new.set(item, "nodePort", i64::from(chosen));
        take(chosen, &mut mine, claims);
    }
    if has_health_port(new, spec) {
        let wanted = port(new, spec, "healthCheckNodePort");
        let chosen = choose(call, wanted, &mine).map_err(|why| {
            Status::internal(match (wanted, why) {
                (Some(wanted), Some(why)) => {
                    format!("failed to allocate requested HealthCheck NodePort {wanted}: {why}")
                }
                _ => "failed to allocate a HealthCheck NodePort 0: range is full".to_owned(),
            })
        })?;
        new.set(spec, "healthCheckNodePort", i64::from(chosen));
        take(chosen, &mut mine, claims);
    }
    Ok(())
}

/// Returns the number of a port of the service itself.
fn number(tree: &Tree, item: NodeId) -> i64 {
    let number = tree.get(item, "port").and_then(|at| tree.i64(at));
    number.unwrap_or(0)
}

/// Chooses the requested node port, or a free one. The error has the reason why the requested port
/// is unavailable, or no reason if the range is exhausted.
fn choose(
    call: &Call,
    wanted: Option<u16>,
    mine: &BTreeSet<u16>,
) -> std::result::Result<u16, Option<String>> {
    let view = call.server.view();
    let taken = view.collection(PORTS);
    let range = &call.server.ranges.ports;
    let is_taken = |p: u16| taken.get("", &p.to_string()).is_some();
    match wanted {
        Some(p) if mine.contains(&p) => Ok(p),
        Some(p) if !range.contains(&p) => Err(Some(format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            range.start(),
            range.end()
        ))),
        Some(p) if is_taken(p) => Err(Some("provided port is already allocated".into())),
        Some(p) => Ok(p),
        None => {
            let size = u64::from(range.end() - range.start()) + 1;
            // The lower ports are left for explicit requests (KEP-3668).
            let low = (size / 32).clamp(16, 128).min(size - 1);
            let start = call.server.draw(size - low);
            let upper = (0..size - low).map(|i| low + (start + i) % (size - low));
            let all = upper.chain(0..low).map(|i| range.start() + i as u16);
            let mut free = all.filter(|p| !is_taken(*p) && !mine.contains(p));
            free.next().ok_or(None)
        }
    }
}

fn take(port: u16, mine: &mut BTreeSet<u16>, claims: &mut Claims) {
    if mine.insert(port) {
        let object = format!(
            r#"{{"kind":"NodePort","apiVersion":"luthier","metadata":{{"name":"{port}"}}}}"#
        );
        let key = store_key(PORTS, &port.to_string());
        claims.take.push((key, object.into()));
    }
}
