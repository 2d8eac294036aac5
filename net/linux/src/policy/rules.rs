//! The policy table as nft scripts. It does no I/O.
//!
//! Sets and chains are identified by their contents and never edited: a change adds the new ones,
//! points the maps at them and deletes the unused ones. Pods with equal rules thus share a chain,
//! and no name that a user chose reaches nft.
//!
//! The base chains have priority -10 in the `forward`, `input` and `output` hooks. IPv6 link-local
//! addresses, and multicast on the bridge, are blocked because they would be ways round rules that
//! match by address.

use crate::{NftPolicies, NodeId};
use ipnet::IpNet;
use luthier_net::{AllowRule, PolicyState, PortRange, Protocol};
use std::{collections::BTreeMap, net::IpAddr};

pub(super) const DNS_PORT: u16 = 53;
/// The suffix of a family's sets, and its nft keyword.
const FAMILIES: [Family; 2] = [(4, "ip"), (6, "ip6")];
/// Without this, a packet of the server would let conntrack pick a revoked connection up again, as
/// one that the server opened.
const MID_STREAM: &str = "tcp flags & (syn | ack) != syn";
/// The limits of one chain. They keep one pod's policies from making the table too slow to load.
const MAX_RULES: usize = 1_000;
const MAX_RANGES: usize = 10_000;
/// Up to this many port ranges get a rule each, because a set takes longer to load than a rule.
const FEW_RANGES: usize = 8;
const OVERSIZED: &str = "drop comment \"too many rules or ports\"\n";
const PROTOCOLS: [(Protocol, &str); 3] = [
    (Protocol::Tcp, "tcp"),
    (Protocol::Udp, "udp"),
    (Protocol::Sctp, "sctp"),
];

type Family = (u8, &'static str);

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Egress,
    Ingress,
}

/// The variable part of the table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The number of each set, by its definition.
    sets: BTreeMap<String, u64>,
    /// The number of each chain, by its rules.
    chains: BTreeMap<String, u64>,
    /// The chain of each isolated pod.
    pods: BTreeMap<(IpAddr, Direction), u64>,
    last_number: u64,
}

pub(super) fn table_name(id: NodeId) -> String {
    format!("luthier-{id}-policy")
}

pub(super) fn cluster_dns(state: &PolicyState) -> impl Iterator<Item = IpAddr> {
    let set = state.peers.get(NftPolicies::CLUSTER_DNS);
    set.into_iter().flatten().map(IpNet::addr)
}

impl Layout {
    /// Lays `state` out, with the numbers of `previous` for what has not changed.
    pub(super) fn of(state: &PolicyState, previous: Option<&Self>) -> Self {
        let empty = Self::default();
        let previous = previous.unwrap_or(&empty);
        let mut builder = Builder {
            state,
            previous,
            peers: BTreeMap::new(),
            chains: vec![],
            layout: Self {
                last_number: previous.last_number,
                ..Self::default()
            },
        };
        for (address, policy) in &state.pods {
            for (direction, rules) in [
                (Direction::Egress, &policy.egress),
                (Direction::Ingress, &policy.ingress),
            ] {
                if let Some(rules) = rules {
                    let chain = builder.chain(family(address), direction, rules);
                    let pod = (*address, direction);
                    builder.layout.pods.insert(pod, chain);
                    if builder.layout.chains.get(OVERSIZED) == Some(&chain)
                        && previous.pods.get(&pod) != Some(&chain)
                    {
                        tracing::warn!(
                            "all {direction:?} of pod {address} is denied: its NetworkPolicies need \
                             more than {MAX_RULES} rules or {MAX_RANGES} port ranges; shorten them"
                        );
                    }
                }
            }
        }
        builder.layout
    }

    /// Returns whether no pod is isolated, so that there is no table.
    pub(super) fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Returns the transaction that turns `current` into this layout. With `None`, it replaces the
    /// whole table.
    pub(super) fn script(&self, id: NodeId, current: Option<&Self>) -> String {
        let table = format!("inet {}", table_name(id));
        let reset = format!("add table {table}\ndelete table {table}\n");
        if self.is_empty() {
            return reset;
        }
        let empty = Self::default();
        let (mut script, current) = match current.filter(|current| !current.is_empty()) {
            Some(current) => (flush_pods(&table), current),
            None => (format!("{reset}table {table} {{\n{}}}\n", base(id)), &empty),
        };
        script += &format!("table {table} {{\n");
        for (definition, number) in missing(&self.sets, &current.sets) {
            script += &format!("set peers{number} {{ {definition}; }}\n");
        }
        for (rules, number) in missing(&self.chains, &current.chains) {
            script += &format!("chain rules{number} {{\n{rules}}}\n");
        }
        script += "}\n";
        for ((pod, direction), chain) in &self.pods {
            let (v, _) = family(pod);
            let map = match direction {
                Direction::Egress => "egress",
                Direction::Ingress => "ingress",
            };
            script += &format!(
                "add element {table} {map}{v} {{ {pod} : jump rules{chain} }}\n\
                 add element {table} isolated{v} {{ {pod} }}\n\
                 add element {table} hairpin{v} {{ {pod} . {pod} }}\n"
            );
        }
        for (_, number) in missing(&current.chains, &self.chains) {
            script += &format!("flush chain {table} rules{number}\n");
            script += &format!("delete chain {table} rules{number}\n");
        }
        for (_, number) in missing(&current.sets, &self.sets) {
            script += &format!("delete set {table} peers{number}\n");
        }
        script
    }
}

struct Builder<'a> {
    state: &'a PolicyState,
    previous: &'a Layout,
    /// The set of each name and family, or `None` if it would be empty.
    peers: BTreeMap<(&'a str, Family), Option<u64>>,
    /// The chain of each list of rules that has been laid out.
    chains: Vec<((Family, Direction, &'a [AllowRule]), u64)>,
    layout: Layout,
}

impl<'a> Builder<'a> {
    fn chain(&mut self, family: Family, direction: Direction, rules: &'a [AllowRule]) -> u64 {
        let key = (family, direction, rules);
        if let Some((_, chain)) = self.chains.iter().find(|(known, _)| *known == key) {
            return *chain;
        }
        let text = self.rules(family, direction, rules);
        let text = text.unwrap_or_else(|| OVERSIZED.into());
        let layout = &mut self.layout;
        let last = &mut layout.last_number;
        let chain = number(text, &mut layout.chains, &self.previous.chains, last);
        self.chains.push((key, chain));
        chain
    }

    /// Returns the text of a chain, or `None` if it exceeds a limit.
    fn rules(
        &mut self,
        of: Family,
        direction: Direction,
        rules: &'a [AllowRule],
    ) -> Option<String> {
        let (state, (_, ip)) = (self.state, of);
        let nets = |name: &str| state.peers.get(name).into_iter().flatten();
        let mut by_peers: BTreeMap<Option<&'a str>, Vec<&AllowRule>> = BTreeMap::new();
        for rule in rules {
            let peers = rule.peers.as_deref();
            if peers.is_none_or(|name| nets(name).any(|net| family(&net.addr()) == of)) {
                by_peers.entry(peers).or_default().push(rule);
            }
        }
        let (mut matches, mut ranges) = (vec![], 0);
        for (peers, rules) in &by_peers {
            let (ports, count) = port_matches(rules);
            matches.extend(ports.into_iter().map(|ports| (*peers, ports)));
            ranges += count;
            if matches.len() > MAX_RULES || ranges > MAX_RANGES {
                return None;
            }
        }
        let field = match direction {
            Direction::Egress => "daddr",
            Direction::Ingress => "saddr",
        };
        let mut lines = vec![];
        for (peers, ports) in matches {
            match peers.map(|name| self.set(name, of)) {
                None => lines.push(format!("{ports}return\n")),
                Some(Some(n)) => lines.push(format!("{ports}{ip} {field} @peers{n} return\n")),
                Some(None) => {}
            }
        }
        for dns in cluster_dns(state).filter(|a| direction == Direction::Egress && family(a) == of)
        {
            let has_dns = |name: &str| nets(name).any(|net| net.contains(&dns));
            for (protocol, name) in [(Protocol::Tcp, "tcp"), (Protocol::Udp, "udp")] {
                let mut covering = rules.iter().filter(|rule| covers_dns(rule, protocol));
                if covering.any(|rule| rule.peers.as_deref().is_none_or(has_dns)) {
                    lines.push(format!(
                        "meta l4proto {name} ct original proto-dst {DNS_PORT} \
                         ct original {ip} daddr {dns} fib daddr type local return\n"
                    ));
                }
            }
        }
        lines.sort();
        lines.dedup();
        Some(lines.concat() + "drop\n")
    }

    fn set(&mut self, name: &'a str, of: Family) -> Option<u64> {
        *self.peers.entry((name, of)).or_insert_with(|| {
            let peers = self.state.peers.get(name)?.iter().copied();
            let peers = Vec::from_iter(peers.filter(|net| family(&net.addr()) == of));
            // nft rejects a set whose intervals overlap.
            let peers = Vec::from_iter(IpNet::aggregate(&peers).iter().map(IpNet::to_string));
            if peers.is_empty() {
                return None;
            }
            let (v, elements) = (of.0, peers.join(", "));
            let set = format!("type ipv{v}_addr; flags interval; elements = {{ {elements} }}");
            let layout = &mut self.layout;
            let last = &mut layout.last_number;
            Some(number(set, &mut layout.sets, &self.previous.sets, last))
        })
    }
}

/// Returns the number of `contents`: the one it has, the one it had, or a new one.
fn number(
    contents: String,
    numbers: &mut BTreeMap<String, u64>,
    previous: &BTreeMap<String, u64>,
    last: &mut u64,
) -> u64 {
    *numbers.entry(contents).or_insert_with_key(|contents| {
        previous.get(contents).copied().unwrap_or_else(|| {
            *last += 1;
            *last
        })
    })
}

fn missing<'a>(
    these: &'a BTreeMap<String, u64>,
    from: &'a BTreeMap<String, u64>,
) -> impl Iterator<Item = (&'a String, &'a u64)> {
    these.iter().filter(|(key, _)| !from.contains_key(*key))
}

fn family(address: &IpAddr) -> Family {
    FAMILIES[usize::from(address.is_ipv6())]
}

/// Returns the matches that together cover the ports of `rules`, and the number of their ranges.
fn port_matches(rules: &[&AllowRule]) -> (Vec<String>, usize) {
    if rules.iter().any(|rule| rule.ports.is_empty()) {
        return (vec![String::new()], 0);
    }
    let (mut matches, mut count) = (vec![], 0);
    for (protocol, name) in PROTOCOLS {
        let ranges = rules.iter().flat_map(|rule| &rule.ports);
        let ranges = ranges.filter(|r| r.protocol == protocol && r.first <= r.last);
        let mut ranges = Vec::from_iter(ranges.map(|r| (r.first, r.last)));
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        count += ranges.len();
        let mut ports = Vec::from_iter(ranges.iter().map(|(first, last)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        }));
        if ports.len() > FEW_RANGES {
            ports = vec![format!("{{ {} }}", ports.join(", "))];
        }
        let text = |ports| format!("meta l4proto {name} th dport {ports} ");
        matches.extend(ports.into_iter().map(text));
    }
    (matches, count)
}

fn covers_dns(rule: &AllowRule, protocol: Protocol) -> bool {
    let covers = |r: &PortRange| r.protocol == protocol && (r.first..=r.last).contains(&DNS_PORT);
    rule.ports.is_empty() || rule.ports.iter().any(covers)
}

fn flush_pods(table: &str) -> String {
    let flush = |(v, _)| {
        format!(
            "flush map {table} egress{v}\nflush map {table} ingress{v}\n\
             flush set {table} isolated{v}\nflush set {table} hairpin{v}\n"
        )
    };
    FAMILIES.map(flush).concat()
}

/// Returns the sets and chains that do not depend on the policies.
fn base(id: NodeId) -> String {
    let each = |rules: &dyn Fn(u8, &str) -> String| FAMILIES.map(|(v, ip)| rules(v, ip)).concat();
    let sets = each(&|v, _| {
        format!(
            "map egress{v} {{ type ipv{v}_addr : verdict; }}
             map ingress{v} {{ type ipv{v}_addr : verdict; }}
             set isolated{v} {{ type ipv{v}_addr; }}
             set hairpin{v} {{ type ipv{v}_addr . ipv{v}_addr; }}\n"
        )
    });
    let from_pod = each(&|v, ip| {
        format!(
            "{ip} saddr . {ip} daddr @hairpin{v} accept
             {MID_STREAM} {ip} saddr @isolated{v} drop
             {ip} saddr vmap @egress{v}\n"
        )
    });
    let resumed = each(&|v, ip| format!("{MID_STREAM} {ip} daddr @isolated{v} drop\n"));
    let to_pod = each(&|v, ip| format!("{ip} daddr vmap @ingress{v}\n"));
    // IPVS sends other hosts' packets through the output hook instead of the forward hook.
    let mark = NftPolicies::RELAYED_MARK;
    let relayed = each(&|v, ip| {
        format!(
            "{ip} saddr . {ip} daddr @hairpin{v} accept
             fib saddr type != local {ip} daddr vmap @ingress{v}
             meta mark {mark} {ip} daddr vmap @ingress{v}\n"
        )
    });
    let (bridge, veths) = (id.device(), id.veth_prefix());
    // Routers forward no packet with a hop limit of 255, so these never leave the link.
    let start = format!(
        "ct state established,related accept
         icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} ip6 hoplimit 255 accept
         iifname \"{bridge}\" ip6 saddr fe80::/10 drop
         iifname \"{veths}*\" ip6 saddr fe80::/10 drop"
    );
    format!(
        "{sets}chain forward {{
           type filter hook forward priority -10;
           {start}
           oifname \"{bridge}\" ip6 daddr fe80::/10 drop
           oifname \"{bridge}\" fib daddr type {{ broadcast, multicast }} drop
           {from_pod}{resumed}{to_pod}}}
         chain input {{
           type filter hook input priority -10;
           {start}
           {from_pod}}}
         chain output {{
           type filter hook output priority -10;
           ct state != new accept
           {resumed}{relayed}}}\n"
    )
}
