//! The chains that a node adds to another program's table, and their text for iptables and nft.
//!
//! An accepted packet still passes the node's own tables, so NetworkPolicies stay in force.

use super::{
    ruleset::Hook,
    traffic::{ClusterTraffic, Interface, protocol_name},
};
use crate::{NodeId, family::Family, vxlan};
use ipnet::IpNet;
use luthier_net::Protocol;
use std::collections::BTreeMap;

/// Bounds the rules for each list that the users of a cluster can extend.
pub(super) const MAX_RULES_PER_LIST: usize = 4096;

/// The rules of each chain, by its name.
pub(super) type Chains = BTreeMap<String, Vec<Rule>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    matches: Vec<Match>,
    verdict: Verdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Match {
    In(Interface),
    Out(Interface),
    Source(IpNet),
    Destination(IpNet),
    /// The address that the client has asked for, in both directions of a connection.
    Frontend(IpNet),
    /// The address that responds, in both directions of a connection.
    Endpoint(IpNet),
    Port(Protocol, u16),
    Udp,
    UdpSourcePort(u16),
    Icmp(Family),
    Established,
    /// The connection's destination was translated.
    Translated,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    Return,
    Jump(String),
}

/// Returns the start of the names of a node's chains.
pub(super) fn prefix(id: NodeId) -> String {
    format!("luthier-{id}-")
}

/// Returns the name of the chain to which a base chain on `hook` jumps.
pub(super) fn entry(id: NodeId, hook: Hook) -> String {
    format!("{}{}", prefix(id), hook.name())
}

/// Returns the chains that accept `traffic`, for a table that sees the packets of `families`.
pub(super) fn chains(id: NodeId, traffic: &ClusterTraffic, families: &[Family]) -> Chains {
    let builder = Builder {
        traffic,
        interface: traffic.pod_interface(id),
        members: traffic.members(),
        members_chain: format!("{}members", prefix(id)),
        endpoints_chain: format!("{}endpoints", prefix(id)),
        mesh_chain: format!("{}mesh", prefix(id)),
    };
    let mut chains = Chains::from([
        (entry(id, Hook::Input), builder.input()),
        (entry(id, Hook::Forward), builder.forward()),
        (entry(id, Hook::Output), builder.output()),
        (builder.members_chain.clone(), builder.members()),
        (builder.endpoints_chain.clone(), builder.endpoints()),
    ]);
    if !traffic.mesh_ports.is_empty() {
        chains.insert(builder.mesh_chain.clone(), builder.mesh());
    }
    for rules in chains.values_mut() {
        rules.retain(|rule| rule.family().is_none_or(|f| families.contains(&f)));
    }

    // Programs list a rule in other words than it was given. The name of an empty chain therefore
    // records which rules these are, also in a ruleset that was saved and is restored later.
    let all = chains.values().flatten().map(Rule::for_nft);
    let digest = crc32fast::hash(Vec::from_iter(all).join("\n").as_bytes());
    chains.insert(format!("{}{digest:08x}", prefix(id)), vec![]);
    chains
}

struct Builder<'a> {
    traffic: &'a ClusterTraffic,
    interface: Option<Interface>,
    members: Vec<IpNet>,
    members_chain: String,
    endpoints_chain: String,
    mesh_chain: String,
}

impl Builder<'_> {
    fn forward(&self) -> Vec<Rule> {
        let sent = self.own_pods(Match::In, Match::Source);
        let received = self.own_pods(Match::Out, Match::Destination);
        let mut rules = Vec::from_iter(sent.into_iter().map(|pods| accept([pods])));
        for pods in &received {
            rules.push(accept([pods.clone(), Match::Established]));
            rules.push(self.accept_members(pods.clone()));
        }

        // Node ports, load balancers and host ports, but not what other programs translate.
        rules.extend(self.skip_cluster_ips());
        rules.extend(
            received
                .into_iter()
                .map(|pods| accept([pods, Match::Translated])),
        );
        rules.push(Rule {
            matches: vec![Match::Translated],
            verdict: Verdict::Jump(self.endpoints_chain.clone()),
        });
        rules
    }

    fn input(&self) -> Vec<Rule> {
        let traffic = self.traffic;
        let port = |(protocol, number): &(Protocol, u16)| Match::Port(*protocol, *number);
        let endpoint_ports = traffic
            .endpoint_ports
            .iter()
            .take(MAX_RULES_PER_LIST)
            .map(port);

        let mut of_members = vec![Match::Established];
        of_members.extend(traffic.dns.is_empty().then_some(Match::Translated));
        of_members.extend(Family::ALL.map(Match::Icmp));
        of_members.push(Match::Port(Protocol::Udp, vxlan::PORT));
        of_members.extend(traffic.member_ports.iter().map(port));
        of_members.extend(endpoint_ports.clone());
        if traffic.has_userspace_proxy {
            let services = traffic.ranges.services.iter();
            of_members.extend(services.copied().map(Match::Destination));
        }
        let mut rules = Vec::from_iter(of_members.into_iter().map(|m| self.accept_members(m)));

        // Not every translated connection: an EndpointSlice can name any port of the node.
        rules.extend(traffic.dns.iter().map(|address| Rule {
            matches: vec![Match::Frontend(IpNet::from(*address)), Match::Translated],
            verdict: Verdict::Jump(self.members_chain.clone()),
        }));

        if !traffic.mesh_ports.is_empty() {
            rules.extend(traffic.ranges.pods.iter().map(|own| Rule {
                matches: vec![Match::Destination(own.network().into()), Match::Udp],
                verdict: Verdict::Jump(self.mesh_chain.clone()),
            }));
        }

        let public_ports = traffic.open_ports().take(MAX_RULES_PER_LIST);
        rules.extend(public_ports.map(|public| accept([port(&public)])));
        rules.extend(self.skip_cluster_ips());
        rules.extend(endpoint_ports.map(|port| accept([port, Match::Translated])));
        rules
    }

    fn output(&self) -> Vec<Rule> {
        let pods = self.interface.iter().cloned().map(Match::Out);
        let members = self.members.iter().copied().map(Match::Destination);
        let mesh = self
            .traffic
            .mesh_ports
            .iter()
            .copied()
            .map(Match::UdpSourcePort);
        let all = pods.chain(members).chain(mesh);
        all.map(|packets| accept([packets])).collect()
    }

    fn members(&self) -> Vec<Rule> {
        let pods = self.interface.iter().cloned().map(Match::In);
        let members = self.members.iter().copied().map(Match::Source);
        pods.chain(members).map(|from| accept([from])).collect()
    }

    /// A relay has a port for each peer. No pod has the first address of a range, so none of the
    /// machine's UDP ports is opened to pods.
    fn mesh(&self) -> Vec<Rule> {
        let ranges = self.traffic.ranges.peers.iter().flat_map(|peer| &peer.pods);
        let sources = ranges.map(|range| Match::Source(range.network().into()));
        sources.map(|source| accept([source])).collect()
    }

    fn endpoints(&self) -> Vec<Rule> {
        let external = self.traffic.external_endpoints.iter();
        let external = external.take(MAX_RULES_PER_LIST).copied().map(IpNet::from);
        let all = self.members.iter().copied().chain(external);
        all.map(|range| accept([Match::Endpoint(range)])).collect()
    }

    /// Returns the alternatives that match the node's pods in one direction.
    fn own_pods(
        &self,
        by_name: fn(Interface) -> Match,
        by_range: fn(IpNet) -> Match,
    ) -> Vec<Match> {
        match &self.interface {
            Some(interface) => vec![by_name(interface.clone())],
            None => self
                .traffic
                .ranges
                .pods
                .iter()
                .copied()
                .map(by_range)
                .collect(),
        }
    }

    fn accept_members(&self, packets: Match) -> Rule {
        Rule {
            matches: vec![packets],
            verdict: Verdict::Jump(self.members_chain.clone()),
        }
    }

    /// A neighbour that routes the service ranges to this node must not get through to them.
    fn skip_cluster_ips(&self) -> impl Iterator<Item = Rule> {
        self.traffic.ranges.services.iter().map(|range| Rule {
            matches: vec![Match::Frontend(*range)],
            verdict: Verdict::Return,
        })
    }
}

fn accept<const N: usize>(matches: [Match; N]) -> Rule {
    Rule {
        matches: matches.into(),
        verdict: Verdict::Accept,
    }
}

impl Rule {
    fn family(&self) -> Option<Family> {
        self.matches.iter().find_map(|one| match one {
            Match::Source(range)
            | Match::Destination(range)
            | Match::Frontend(range)
            | Match::Endpoint(range) => Some(Family::of(range.addr())),
            Match::Icmp(family) => Some(*family),
            _ => None,
        })
    }

    pub(super) fn for_iptables(&self) -> String {
        let words = |one: &Match| match one {
            Match::In(interface) => format!("-i {}", interface.pattern("+")),
            Match::Out(interface) => format!("-o {}", interface.pattern("+")),
            Match::Source(range) => format!("-s {range}"),
            Match::Destination(range) => format!("-d {range}"),
            Match::Frontend(range) => format!("-m conntrack --ctorigdst {}", range.trunc()),
            Match::Endpoint(range) => format!("-m conntrack --ctreplsrc {range}"),
            Match::Port(protocol, port) => {
                format!("-p {} --dport {port}", protocol_name(*protocol))
            }
            Match::Udp => "-p udp".to_owned(),
            Match::UdpSourcePort(port) => format!("-p udp --sport {port}"),
            Match::Icmp(Family::V4) => "-p icmp".to_owned(),
            Match::Icmp(Family::V6) => "-p icmpv6".to_owned(),
            Match::Established => "-m conntrack --ctstate RELATED,ESTABLISHED".to_owned(),
            Match::Translated => "-m conntrack --ctstate DNAT".to_owned(),
        };
        let target = match &self.verdict {
            Verdict::Accept => "ACCEPT",
            Verdict::Return => "RETURN",
            Verdict::Jump(chain) => chain,
        };
        let matches = Vec::from_iter(self.matches.iter().map(words));
        format!("{} -j {target}", matches.join(" "))
    }

    pub(super) fn for_nft(&self) -> String {
        let ip = if self.family() == Some(Family::V6) {
            "ip6"
        } else {
            "ip"
        };
        let words = |one: &Match| match one {
            Match::In(interface) => format!("iifname \"{}\"", interface.pattern("*")),
            Match::Out(interface) => format!("oifname \"{}\"", interface.pattern("*")),
            Match::Source(range) => format!("{ip} saddr {range}"),
            Match::Destination(range) => format!("{ip} daddr {range}"),
            Match::Frontend(range) => format!("ct original {ip} daddr {}", range.trunc()),
            Match::Endpoint(range) => format!("ct reply {ip} saddr {range}"),
            Match::Port(protocol, port) => format!("{} dport {port}", protocol_name(*protocol)),
            Match::UdpSourcePort(port) => format!("udp sport {port}"),
            // By number, because names need /etc/protocols.
            Match::Udp => "meta l4proto 17".to_owned(),
            Match::Icmp(Family::V4) => "meta l4proto 1".to_owned(),
            Match::Icmp(Family::V6) => "meta l4proto 58".to_owned(),
            Match::Established => "ct state established,related".to_owned(),
            Match::Translated => "ct status dnat".to_owned(),
        };
        let verdict = match &self.verdict {
            Verdict::Accept => "accept".to_owned(),
            Verdict::Return => "return".to_owned(),
            Verdict::Jump(chain) => format!("jump {chain}"),
        };
        let matches = Vec::from_iter(self.matches.iter().map(words));
        format!("{} {verdict}", matches.join(" "))
    }
}
