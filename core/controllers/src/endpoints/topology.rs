//! Topology-aware hints: with `service.kubernetes.io/topology-mode: Auto`, each zone is given a
//! share of a Service's ready endpoints in proportion to its allocatable CPU.
//!
//! Source: `k8s.io/endpointslice/topologycache`.

use super::packing::Groups;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::{Endpoint, EndpointHints, ForZone},
};
use kube::ResourceExt;
use luthier_kube::ParsedQuantity;
use std::{collections::BTreeMap, sync::Arc};

pub(super) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The deprecated annotation comes first, because it takes precedence.
const ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-aware-hints",
    "service.kubernetes.io/topology-mode",
];
const CONTROL_PLANE_LABELS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// The highest expected load of an endpoint, in percent of an even share.
const MAX_LOAD_PERCENT: i128 = 120;

/// Allocatable millicores by zone.
pub(super) type ZoneCpu = BTreeMap<String, i128>;

/// Returns whether a Service asks for these hints. They replace those of `trafficDistribution`.
pub(super) fn is_requested(service: &Service) -> bool {
    let mode = ANNOTATIONS
        .iter()
        .find_map(|a| service.annotations().get(*a));
    mode.is_some_and(|mode| matches!(mode.as_str(), "Auto" | "auto"))
}

/// Sums the CPU of the ready worker nodes. The result is empty if one lacks its zone or its CPU.
pub(super) fn cpu_by_zone(nodes: &[Arc<Node>]) -> ZoneCpu {
    let mut zones = ZoneCpu::new();
    for node in nodes {
        let labels = node.labels();
        if !is_ready(node) || CONTROL_PLANE_LABELS.iter().any(|l| labels.contains_key(*l)) {
            continue;
        }
        match (labels.get(ZONE_LABEL), millicores(node)) {
            (Some(zone), Some(cpu)) if !zone.is_empty() && cpu > 0 => {
                *zones.entry(zone.clone()).or_default() += i128::from(cpu);
            }
            _ => return ZoneCpu::new(),
        }
    }
    zones
}

/// Returns whether an update of a node can change [`cpu_by_zone`].
pub(super) fn node_changed(old: &Node, new: &Node) -> bool {
    is_ready(old) != is_ready(new)
        || millicores(old) != millicores(new)
        || old.labels() != new.labels()
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|s| &s.conditions).flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

fn millicores(node: &Node) -> Option<i64> {
    let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?;
    ParsedQuantity::of(cpu).map(ParsedQuantity::to_milli)
}

/// Replaces the hints of one IP family's endpoints. An endpoint serves its own zone unless that has
/// its share already. No hints are set if an endpoint has no zone or would be overloaded.
pub(super) fn set_hints(groups: &mut Groups, cpu: &ZoneCpu) {
    let mut ready: Vec<&mut Endpoint> = Vec::new();
    for endpoint in groups.values_mut().flat_map(|g| g.endpoints.values_mut()) {
        endpoint.hints = None;
        if endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true) {
            ready.push(endpoint);
        }
    }
    let zones: Option<Vec<String>> = ready.iter().map(|e| e.zone.clone()).collect();
    let Some(served) = zones.and_then(|zones| assign(&zones, cpu)) else {
        return;
    };
    for (endpoint, name) in ready.into_iter().zip(served) {
        endpoint.hints = Some(EndpointHints {
            for_zones: Some(vec![ForZone { name }]),
            ..Default::default()
        });
    }
}

/// Returns the zone that each endpoint serves, given the zone in which it runs.
fn assign(endpoints: &[String], cpu: &ZoneCpu) -> Option<Vec<String>> {
    if cpu.len() < 2 || endpoints.is_empty() {
        return None;
    }
    let count = endpoints.len() as i128;
    let total = cpu.values().sum::<i128>();
    let divisor = total * MAX_LOAD_PERCENT;
    let minimum = |cpu: i128| (count * cpu * 100 + divisor - 1) / divisor;
    let mut shares: BTreeMap<&String, i128> = cpu.iter().map(|(z, c)| (z, minimum(*c))).collect();
    let spare = count - shares.values().sum::<i128>();
    if spare < 0 {
        return None;
    }
    let mut local = BTreeMap::<&String, i128>::new();
    for zone in endpoints {
        *local.entry(zone).or_default() += 1;
    }
    for _ in 0..spare {
        // The zone that is furthest below its exact share; of equals, one with an endpoint to keep.
        let (_, share) = shares.iter_mut().max_by_key(|(zone, share)| {
            let has_more = local.get(**zone).is_some_and(|local| *local > **share);
            (count * cpu[**zone] - **share * total, has_more)
        })?;
        *share += 1;
    }
    let mut served = Vec::with_capacity(endpoints.len());
    for zone in endpoints {
        let share = shares.get_mut(zone).filter(|share| **share > 0);
        served.push(share.map(|share| {
            *share -= 1;
            zone
        }));
    }
    let mut open = shares
        .into_iter()
        .flat_map(|(zone, n)| (0..n).map(move |_| zone));
    let served = served.into_iter();
    served
        .map(|zone| zone.or_else(|| open.next()).cloned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn node(labels: Value, ready: &str) -> Arc<Node> {
        let status = json!({"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": ready}]});
        let node = json!({"metadata": {"labels": labels}, "status": status});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn only_ready_workers_count_and_one_without_a_zone_turns_hints_off() {
        let mut nodes = vec![
            node(json!({ZONE_LABEL: "a"}), "True"),
            node(json!({ZONE_LABEL: "a"}), "True"),
            node(json!({ZONE_LABEL: "b"}), "Unknown"),
            node(json!({"node-role.kubernetes.io/control-plane": ""}), "True"),
        ];
        assert_eq!(cpu_by_zone(&nodes), [("a".to_owned(), 4000)].into());
        nodes.push(node(json!({}), "True"));
        assert!(cpu_by_zone(&nodes).is_empty());
    }

    #[test]
    fn only_ready_endpoints_get_hints() {
        let mut groups = Groups::new();
        for (name, ready) in [("1", true), ("2", false), ("3", true)] {
            let endpoint = json!({"addresses": [], "zone": "a", "conditions": {"ready": ready}});
            let endpoints = &mut groups.entry(vec![]).or_default().endpoints;
            endpoints.insert(name.into(), serde_json::from_value(endpoint).unwrap());
        }
        set_hints(&mut groups, &[("a".into(), 1), ("b".into(), 1)].into());
        let all = groups.values().flat_map(|g| g.endpoints.values());
        let zones = Vec::from_iter(all.map(|e| json!(e.hints)["forZones"][0]["name"].clone()));
        assert_eq!(zones, [json!("a"), Value::Null, json!("b")]);
    }

    #[test]
    fn zones_get_endpoints_in_proportion_to_their_cpu_or_none_at_all() {
        for (endpoints, cpu, expected) in [
            ("abc", &[1, 1, 1][..], Some("abc")),
            ("aaaa", &[1, 1], Some("aabb")),
            ("aabb", &[3, 1], Some("aaba")),
            ("aaaabbb", &[1, 1], Some("aaaabbb")),
            ("az", &[1, 1], Some("ab")),
            ("aab", &[1, 1], None),
            ("ab", &[1, 1, 1], None),
            ("aa", &[1], None),
            ("", &[1, 1], None),
        ] {
            let zones: Vec<_> = endpoints.chars().map(String::from).collect();
            let cpu = ('a'..).map(String::from).zip(cpu.iter().copied()).collect();
            let served = assign(&zones, &cpu).map(|zones| zones.concat());
            assert_eq!(served.as_deref(), expected, "{endpoints}");
        }
    }
}
