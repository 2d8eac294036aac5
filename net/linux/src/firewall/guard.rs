//! A table of the node that closes its ports again where firewalld accepts too much.
//!
//! firewalld accepts all packets of the zone `trusted`, which pods need for forwarding, and all
//! translated connections. A packet must pass every table, so this one can still reject them.

use super::{
    rules::MAX_RULES_PER_LIST,
    traffic::{ClusterTraffic, protocol_name},
};
use crate::{Mode, Nft, NodeId, vxlan};
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{Protocol, Result};
use std::collections::BTreeSet;

const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

/// A kind of connection that the administrator has allowed in firewalld.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Opening {
    pub(super) from: Origin,
    /// In firewalld's form, such as `22/tcp` or `8000-8080/udp`. `None` for all.
    pub(super) ports: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Any,
    Range(IpNet),
    Interface(String),
    /// A source such as an ipset, which is taken to have the other nodes and no pods.
    Unknown,
}

/// Loads or replaces the table. Does nothing on a machine without nft.
pub(super) async fn load(
    env: &Env,
    id: NodeId,
    traffic: &ClusterTraffic,
    allowed: &BTreeSet<Opening>,
) -> Result<()> {
    let Ok(nft) = Nft::find(env) else {
        return Ok(());
    };
    let table = format!("table inet {}", name(id));
    let rules = rules(id, traffic, allowed).join("\n");
    let chain = format!("chain input {{\ntype filter hook input priority 20;\n{rules}\n}}");
    let sets = PROTOCOLS
        .map(|protocol| frontend_set(traffic, protocol))
        .join("\n");
    let script = format!("add {table}\ndelete {table}\n{table} {{\n{sets}\n{chain}\n}}\n");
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

/// Declares the set of the frontends' ports. nft 1.0 lists an anonymous one in a form that it cannot
/// load, which would spoil a saved ruleset.
fn frontend_set(traffic: &ClusterTraffic, protocol: Protocol) -> String {
    let ports = traffic
        .frontend_ports
        .iter()
        .filter(|port| port.0 == protocol);
    let elements = set(ports.map(|port| port.1)).map(|ports| format!("elements = {ports};"));
    let elements = elements.unwrap_or_default();
    let protocol = protocol_name(protocol);
    format!("set frontends-{protocol} {{ type inet_service; {elements} }}")
}

fn rules(id: NodeId, traffic: &ClusterTraffic, allowed: &BTreeSet<Opening>) -> Vec<String> {
    let accept = |packets: String| format!("{packets} accept");
    let reject = |packets: String| format!("{packets} reject");
    let mut rules = Vec::from_iter(open(traffic, allowed).into_iter().map(accept));

    let protocols = BTreeSet::from_iter(traffic.frontend_ports.iter().map(|port| port.0));
    for name in protocols.into_iter().map(protocol_name) {
        rules.push(format!(
            "ct status dnat meta l4proto {name} ct original proto-dst @frontends-{name} reject"
        ));
    }
    let of_pods = traffic.host_pod_ports.iter().take(MAX_RULES_PER_LIST);
    rules.extend(of_pods.map(to_port).map(accept));
    let services = traffic.ranges.services.iter().copied();
    rules.extend(in_ranges("ct status dnat ct original ", "daddr", services).map(reject));

    if let Some(interface) = traffic.pod_interface(id) {
        rules.push(format!("iifname \"{}\" reject", interface.pattern("*")));
    }
    let of_peers = traffic.ranges.peers.iter().flat_map(|peer| &peer.pods);
    if !traffic.mesh_ports.is_empty() {
        // The mesh's probes and relays run between the first addresses of the pod ranges.
        for own in &traffic.ranges.pods {
            let own = own.network();
            let ip = if own.is_ipv4() { "ip" } else { "ip6" };
            let firsts = of_peers.clone().map(IpNet::network);
            if let Some(firsts) = set(firsts.filter(|first| first.is_ipv4() == own.is_ipv4())) {
                rules.push(format!(
                    "meta l4proto 17 {ip} daddr {own} {ip} saddr {firsts} accept"
                ));
            }
        }
    }

    // Another node gives its own address to its pods and to the clients of its node ports. But a
    // foreign plugin connects the nodes on ports that are not known here.
    let machines = machines(traffic).filter(|_| traffic.mode != Mode::External);
    let members = of_peers
        .chain(&traffic.ranges.pods)
        .copied()
        .chain(machines);
    rules.extend(in_ranges("", "saddr", members).map(reject));
    rules
}

/// Returns the addresses of the other nodes.
fn machines(traffic: &ClusterTraffic) -> impl Iterator<Item = IpNet> {
    let addresses = traffic.ranges.peers.iter().flat_map(|peer| &peer.via);
    addresses.copied().map(IpNet::from)
}

fn to_port((protocol, number): &(Protocol, u16)) -> String {
    format!("{} dport {number}", protocol_name(*protocol))
}

impl Opening {
    /// Returns its alternative matches, or `None` if this table rejects no such packet.
    fn matches(&self, traffic: &ClusterTraffic) -> Option<Vec<String>> {
        let mut to = String::new();
        if let Some(ports) = &self.ports {
            let (range, protocol) = ports.split_once('/')?;
            let is_numeric = range.splitn(2, '-').all(|end| end.parse::<u16>().is_ok());
            if !is_numeric || !PROTOCOLS.map(protocol_name).contains(&protocol) {
                return None;
            }
            to = format!("{protocol} dport {range}");
        }

        let origins = match &self.from {
            Origin::Any => vec![String::new()],
            Origin::Range(range) => in_ranges("", "saddr", [*range].into_iter()).collect(),
            Origin::Interface(name) => vec![format!("iifname \"{}\"", name.replace('+', "*"))],
            Origin::Unknown => in_ranges("", "saddr", machines(traffic)).collect(),
        };
        let joined = origins
            .iter()
            .map(|from| format!("{from} {to}").trim().to_owned());
        Some(joined.collect())
    }
}

/// Returns the matches of the packets that are left to firewalld.
fn open(traffic: &ClusterTraffic, allowed: &BTreeSet<Opening>) -> Vec<String> {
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
    matches.extend(ports.iter().map(to_port));
    for opening in allowed {
        matches.extend(opening.matches(traffic).unwrap_or_default());
    }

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
    use luthier_net::{NodeRanges, NodeRoute};

    #[test]
    fn pods_and_services_reach_only_the_clusters_ports_and_those_opened_in_firewalld() {
        let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()]);
        let peer = NodeRoute::new("b", vec![], vec![[192, 0, 2, 2].into()]);
        let mut traffic = ClusterTraffic::new(Mode::Ptp, ranges.with_peers(vec![peer]));
        traffic.host_pod_ports.insert((Protocol::Tcp, 7946));
        traffic.member_ports.insert((Protocol::Tcp, 10250));
        traffic.frontend_ports.insert((Protocol::Tcp, 30080));
        traffic.dns.insert([10, 43, 0, 10].into());
        let allowed = BTreeSet::from(["80-90/tcp", "1/dccp", "/tcp"].map(|ports| Opening {
            from: Origin::Any,
            ports: Some(ports.to_owned()),
        }));

        let expected = [
            "tcp dport 10250 accept",
            "udp dport 8472 accept",
            "tcp dport 80-90 accept",
            "ct status dnat ct original ip daddr { 10.43.0.10/32 } accept",
            "ct status dnat meta l4proto tcp ct original proto-dst @frontends-tcp reject",
            "tcp dport 7946 accept",
            "iifname \"l00000001*\" reject",
            "ip saddr { 10.42.0.0/24, 192.0.2.2/32 } reject",
        ];
        assert_eq!(rules(NodeId::new(1), &traffic, &allowed)[3..], expected);
        assert!(frontend_set(&traffic, Protocol::Tcp).contains("{ 30080 }"));
    }
}
