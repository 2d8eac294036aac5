//! The IP families and the cluster IPs of a Service.
//!
//! Source: `pkg/registry/core/service/storage/alloc.go`.

use super::{ADDRESSES, Allocator, list, texts};
use crate::{
    builtin::core::service::{
        cidr, cluster_dns, repair::missing_owner, validation::cluster_addresses,
    },
    extend::Context,
    registry::text,
    storage::{Claims, Reservation, key_of, store_key},
    validation::{Errors, Field},
};
use ipnet::IpNet;
use luthier_object::{
    status::{BadValue, FieldError, Result, Status},
    tree::{NodeId, Tree, Value, quote},
};
use std::net::{IpAddr, Ipv4Addr};

/// Returns whether an update leaves the addresses of a `PreferDualStack` Service as they are. Such
/// a Service does not gain or lose an address because the cluster's ranges have changed.
pub(super) fn keeps_preferred_families(
    new: &Tree,
    spec: NodeId,
    before: Option<(&Tree, NodeId)>,
) -> bool {
    before.is_some_and(|(old, old_spec)| {
        let same_text = |field: &&str| text(new, spec, field) == text(old, old_spec, field);
        let same_list = |field: &&str| texts(new, spec, field) == texts(old, old_spec, field);
        text(new, spec, "ipFamilyPolicy") == "PreferDualStack"
            && ["type", "ipFamilyPolicy"].iter().all(same_text)
            && ["clusterIPs", "ipFamilies"].iter().all(same_list)
    })
}

/// Sets the IP families of a Service from its policy, its cluster IPs and the cluster's ranges.
pub(super) fn families(
    allocator: &Allocator<'_>,
    new: &mut Tree,
    spec: NodeId,
    before: Option<(&Tree, NodeId)>,
) -> Result<()> {
    let (own, other) = match allocator.settings.ranges.addresses.addr() {
        IpAddr::V4(_) => ("IPv4", "IPv6"),
        IpAddr::V6(_) => ("IPv6", "IPv4"),
    };
    let selects = new.get(spec, "selector").is_some_and(|s| !new.is_empty(s));
    let headless = text(new, spec, "clusterIP") == "None" && !selects;
    if new.get(spec, "ipFamilyPolicy").is_none() {
        let had = before.map(|(old, spec)| text(old, spec, "ipFamilyPolicy"));
        let policy = match had.filter(|had| !had.is_empty()) {
            Some(had) => had,
            None if headless => "RequireDualStack".into(),
            None => "SingleStack".into(),
        };
        new.set(spec, "ipFamilyPolicy", &policy);
    }
    let policy = text(new, spec, "ipFamilyPolicy");
    let refuse = |errors: Vec<FieldError>| {
        if errors.is_empty() {
            Ok(())
        } else {
            Err(allocator.invalid(errors))
        }
    };
    let mut malformed = Errors::default();
    cluster_addresses(
        &Field::at(new, spec, "spec"),
        before.map(|(old, spec)| Field::at(old, spec, "spec")),
        &mut malformed,
    );
    refuse(malformed.0)?;
    let mut errors = Vec::new();
    let mut wrong = |detail: &str| {
        errors.push(FieldError::invalid("spec.ipFamilyPolicy", &policy, detail));
    };
    let lists = [("clusterIPs", "cluster IP"), ("ipFamilies", "IP family")];
    if let Some((old, old_spec)) = before {
        for (field, what) in lists {
            let is = texts(new, spec, field);
            let was = texts(old, old_spec, field);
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
        if range_of(allocator, family).is_some() {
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
    let is_dual = allocator.settings.secondary_range.is_some();
    if !headless {
        if policy == "RequireDualStack" && !is_dual {
            let why = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid("spec.ipFamilyPolicy", &policy, why));
        }
        for (i, family) in families
            .iter()
            .enumerate()
            .filter(|(_, f)| range_of(allocator, f).is_none())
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

/// Returns the server's own range of an IP family. A further ServiceCIDR adds no family.
fn range_of(allocator: &Allocator<'_>, family: &str) -> Option<IpNet> {
    let mut ranges = allocator.settings.service_ranges();
    ranges.find(|range| family_of(range.addr()) == family)
}

fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Allocates a cluster IP for each family of a Service but the first `kept`, which have theirs.
pub(super) fn cluster_ips(
    allocator: &Allocator<'_>,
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
    ips.resize(ips.len().max(families.len()), String::new());
    for (i, family) in families.iter().enumerate().skip(kept) {
        let chosen = choose_address(allocator, family, ips[i].parse().ok()).map_err(|why| {
            if ips[i].is_empty() {
                return Status::internal(format!(
                    "failed to allocate a serviceIP for Service {:?}: {why}",
                    allocator.write.name
                ));
            }
            let shown = BadValue::plain(serde_json::json!(ips).to_string());
            let error = FieldError::invalid("spec.clusterIPs", shown, why);
            allocator.invalid(vec![error])
        })?;
        if !is_shared_dns_address(allocator, chosen) {
            take_address(allocator, allocator.write.name, chosen, claims);
        }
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
    allocator: &Allocator<'_>,
    family: &str,
    wanted: Option<IpAddr>,
) -> std::result::Result<IpAddr, String> {
    let own = range_of(allocator, family);
    let own = own.ok_or_else(|| format!("{family} is not configured on this cluster"))?;
    let mut ranges = cidr::open_ranges(allocator.cx, allocator.settings);
    ranges.retain(|range| family_of(range.addr()) == family);

    let view = allocator.cx.view();
    let taken = view.collection(ADDRESSES);
    let is_dns = |ip: IpAddr| allocator.settings.dns.contains(&ip);
    let is_taken = |ip: IpAddr| is_dns(ip) || taken.get("", &ip.to_string()).is_some();
    match wanted {
        // The address of the cluster DNS need not be in the range.
        Some(ip) if is_dns(ip) && cluster_dns::is_entitled(allocator.write) => Ok(ip),
        Some(ip) if is_dns(ip) => Err(format!(
            "failed to allocate IP {ip}: provided IP is already allocated: it is {}",
            cluster_dns::RESERVED
        )),
        Some(ip) if !ranges.iter().any(|range| is_host_of(range, ip)) => Err(format!(
            "failed to allocate IP {ip}: the provided IP ({ip}) is not in the valid range. The range of valid IPs is {}",
            Vec::from_iter(ranges.iter().map(IpNet::to_string)).join(", ")
        )),
        Some(ip) if is_taken(ip) && unfinished(allocator, ip).is_none() => Err(format!(
            "failed to allocate IP {ip}: provided IP is already allocated"
        )),
        Some(ip) => Ok(ip),
        None if allocator.write.request.dry_run() => Ok(own.network()),
        None => (ranges.iter())
            .find_map(|range| free_address(allocator, *range, is_taken))
            .ok_or_else(|| "range is full".to_owned()),
    }
}

/// Returns whether `address` is in `range`, and is not its network or IPv4 broadcast address.
fn is_host_of(range: &IpNet, address: IpAddr) -> bool {
    let is_broadcast = address.is_ipv4() && address == range.broadcast();
    range.contains(&address) && address != range.network() && !is_broadcast
}

/// Returns whether a Service has had this address since before it was reserved for the cluster DNS.
/// That Service keeps the IPAddress.
fn is_shared_dns_address(allocator: &Allocator<'_>, address: IpAddr) -> bool {
    if !allocator.settings.dns.contains(&address) {
        return false;
    }
    let view = allocator.cx.view();
    let holder = view.collection(ADDRESSES).get("", &address.to_string());
    holder.is_some() && unfinished(allocator, address).is_none()
}

/// Claims the IPAddress object of a cluster IP for the Service `name`.
fn take_address(allocator: &Allocator<'_>, name: &str, address: IpAddr, claims: &mut Claims) {
    let object = address_object(allocator.cx, allocator.write.namespace, name, address);
    claims.reserve.push(Reservation {
        key: store_key(ADDRESSES, &address.to_string()),
        value: object.into(),
        replaces: unfinished(allocator, address).unwrap_or(0),
    });
}

/// Returns the IPAddress object of a cluster IP of a Service, as it is stored.
pub(in crate::builtin::core::service) fn address_object(
    cx: &Context,
    namespace: &str,
    name: &str,
    chosen: IpAddr,
) -> String {
    let family = family_of(chosen);
    let (uid, time) = (cx.uid(), cx.time());
    let mut parent = Vec::new();
    quote(name, &mut parent);
    let parent = String::from_utf8_lossy(&parent).into_owned();
    format!(
        r#"{{"kind":"IPAddress","apiVersion":"networking.k8s.io/v1","metadata":{{"name":"{chosen}","uid":"{uid}","creationTimestamp":"{time}","labels":{{"ipaddress.kubernetes.io/ip-family":"{family}","ipaddress.kubernetes.io/managed-by":"ipallocator.k8s.io"}}}},"spec":{{"parentRef":{{"resource":"services","namespace":"{namespace}","name":{parent}}}}}}}"#,
    )
}

/// Returns the revision of a reservation that another write of this Service has not completed.
fn unfinished(allocator: &Allocator<'_>, address: IpAddr) -> Option<u64> {
    let view = allocator.cx.view();
    let write = allocator.write;
    let reserved = view.collection(ADDRESSES).get("", &address.to_string())?;
    let (service, _) = missing_owner(&view, reserved)?;
    (service == key_of(write.namespace, write.name)).then(|| reserved.revision())
}

/// Returns a free address from the upper part of the range. The lower part is left for explicit
/// requests (KEP-3070).
fn free_address(
    allocator: &Allocator<'_>,
    range: IpNet,
    is_taken: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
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
    let start = allocator.cx.draw(size - low);
    let upper = (0..size - low).map(|i| low + (start + i) % (size - low));
    upper.chain(0..low).map(nth).find(|ip| !is_taken(*ip))
}
