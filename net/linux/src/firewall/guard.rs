//! A table of the node that closes its ports again where firewalld accepts too much.
//!
//! firewalld accepts all packets of the zone `trusted`, which pods need for forwarding, and all
//! translated connections. A packet must pass every table, so this one can still reject them.

use super::{
    rules::MAX_RULES_PER_LIST,
    traffic::{ClusterTraffic, protocol_name},
};
use crate::{Nft, NodeId, vxlan};
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{Protocol, Result};
use std::collections::BTreeSet;

const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

/// The traffic that the administrator has allowed in firewalld.
#[derive(Debug, Default)]
pub(super) struct Allowed {
    /// In firewalld's form, such as `22/tcp` or `8000-8080/udp`.
    pub(super) ports: BTreeSet<String>,
    pub(super) sources: Vec<IpNet>,
}

/// Loads or replaces the table. Does nothing on a machine without nft.
pub(super) async fn load(
    env: &Env,
    id: NodeId,
    traffic: &ClusterTraffic,
    allowed: &Allowed,
) -> Result<()> {
    let Ok(nft) = Nft::find(env) else {
        return Ok(());
    };
    let table = format!("table inet {}", name(id));
    let rules = rules(id, traffic, allowed).join("\n");
    let chain = format!("chain input {{\ntype filter hook input priority 20;\n{rules}\n}}");
    let script = format!("add {table}\ndelete {table}\n{table} {{\n{chain}\n}}\n");
    nft.run(&script).await.map(drop)
}

pub(super) async fn remove(env: &Env, id: NodeId) -> Result<()> {
    match Nft::find(env) {
        Ok(nft) => nft.delete_table("inet", &name(id)).await,
        Err(_) => Ok(()),
    }
}

fn name(id: NodeId) -> String {
    format!("luthier-{id}-firewalld")
}

fn rules(id: NodeId, traffic: &ClusterTraffic, allowed: &Allowed) -> Vec<String> {
    let accept = |packets: String| format!("{packets} accept");
    let reject = |packets: String| format!("{packets} reject");
    let mut rules = Vec::from_iter(open(traffic, allowed).into_iter().map(accept));

    for protocol in PROTOCOLS {
        let ports = traffic
            .frontend_ports
            .iter()
            .filter(|port| port.0 == protocol);
        if let Some(ports) = set(ports.map(|port| port.1)) {
            let protocol = protocol_name(protocol);
            rules.push(format!(
                "ct status dnat meta l4proto {protocol} ct original proto-dst {ports} reject"
            ));
        }
    }
    let services = traffic.ranges.services.iter().copied();
    rules.extend(in_ranges("ct status dnat ct original ", "daddr", services).map(reject));

    if let Some(interface) = traffic.pod_interface(id) {
        rules.push(format!("iifname \"{}\" reject", interface.pattern("*")));
    }
    // The first address of a peer's range is that of the node itself, in a tunnel.
    let of_peers = traffic.ranges.peers.iter().flat_map(|peer| &peer.pods);
    let nodes = of_peers.clone().map(|range| IpNet::from(range.network()));
    rules.extend(in_ranges("", "saddr", nodes).map(accept));
    let pods = of_peers.chain(&traffic.ranges.pods).copied();
    rules.extend(in_ranges("", "saddr", pods).map(reject));
    rules
}

/// Returns the matches of the packets that are left to firewalld.
fn open(traffic: &ClusterTraffic, allowed: &Allowed) -> Vec<String> {
    let always = [
        "ct state != new",
        "iif lo",
        "meta l4proto != { 6, 17, 132 }",
    ];
    let mut matches = Vec::from(always.map(str::to_owned));

    let endpoints = traffic.endpoint_ports.iter().take(MAX_RULES_PER_LIST);
    let mut ports = BTreeSet::from([(Protocol::Udp, vxlan::PORT)]);
    ports.extend(traffic.member_ports.iter().chain(endpoints).copied());
    ports.extend(traffic.open_ports().take(MAX_RULES_PER_LIST));
    for (protocol, port) in ports {
        matches.push(format!("{} dport {port}", protocol_name(protocol)));
    }

    for (range, protocol) in allowed.ports.iter().filter_map(|port| port.split_once('/')) {
        let is_numeric = range.splitn(2, '-').all(|end| end.parse::<u16>().is_ok());
        if is_numeric && PROTOCOLS.map(protocol_name).contains(&protocol) {
            matches.push(format!("{protocol} dport {range}"));
        }
    }
    matches.extend(in_ranges("", "saddr", allowed.sources.iter().copied()));

    if traffic.dns.is_empty() {
        matches.push("ct status dnat".to_owned());
    }
    let dns = traffic.dns.iter().copied().map(IpNet::from);
    matches.extend(in_ranges("ct status dnat ct original ", "daddr", dns));
    if traffic.has_userspace_proxy {
        matches.extend(in_ranges(
            "",
            "daddr",
            traffic.ranges.services.iter().copied(),
        ));
    }
    matches
}

/// Returns a match of `field` for each IP family that has any of `ranges`.
fn in_ranges(
    prefix: &'static str,
    field: &'static str,
    ranges: impl Iterator<Item = IpNet>,
) -> impl Iterator<Item = String> {
    // nft rejects a set whose ranges overlap.
    let ranges = IpNet::aggregate(&Vec::from_iter(ranges));
    let families = [("ip", true), ("ip6", false)];
    families.into_iter().filter_map(move |(ip, is_ipv4)| {
        let ranges = set(ranges
            .iter()
            .filter(|range| range.addr().is_ipv4() == is_ipv4))?;
        Some(format!("{prefix}{ip} {field} {ranges}"))
    })
}

/// Returns an anonymous set, unless it would be empty.
fn set(elements: impl Iterator<Item = impl ToString>) -> Option<String> {
    let elements = Vec::from_iter(elements.map(|element| element.to_string()));
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mode;
    use luthier_net::NodeRanges;

    #[test]
    fn pods_and_services_reach_only_the_clusters_ports_and_those_opened_in_firewalld() {
        let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()]);
        let mut traffic = ClusterTraffic::new(Mode::Ptp, ranges);
        traffic.member_ports.insert((Protocol::Tcp, 10250));
        traffic.frontend_ports.insert((Protocol::Tcp, 30080));
        traffic.dns.insert([10, 43, 0, 10].into());
        let allowed = Allowed {
            ports: ["80-90/tcp", "1/dccp", "/tcp"].map(str::to_owned).into(),
            sources: Vec::new(),
        };

        let expected = [
            "tcp dport 10250 accept",
            "udp dport 8472 accept",
            "tcp dport 80-90 accept",
            "ct status dnat ct original ip daddr { 10.43.0.10/32 } accept",
            "ct status dnat meta l4proto tcp ct original proto-dst { 30080 } reject",
            "iifname \"l00000001*\" reject",
            "ip saddr { 10.42.0.0/24 } reject",
        ];
        assert_eq!(rules(NodeId::new(1), &traffic, &allowed)[3..], expected);
    }
}
