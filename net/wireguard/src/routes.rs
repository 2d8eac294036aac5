//! The routes and routing rules that lead packets into the tunnel, and nowhere else.
//!
//! Each destination has a blackhole route behind those through the interfaces. It stays when they
//! are deleted, so that no packet falls through to the default route.

use crate::options::Lane;
use ipnet::IpNet;
use luthier_net_linux::{
    NodeId,
    netlink::{Netlink, attributes, during, family, number},
    nfnetlink,
};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage as Request,
    route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
};
use nix::errno::Errno;
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// The bit of a packet's mark that selects the table of node addresses. kube-proxy, Tailscale and
/// wg-quick do not use it alone.
pub(crate) const MARK: u32 = 0x1000;
/// The `proto` of these routes. `rtnetlink.h` does not assign it.
const PROTOCOL: u8 = 77;
const MAIN_TABLE: u32 = 254;
/// These come after the routes to the node's own pods, which have at most IPv6's default of 1024.
const RELAYED_METRIC: u32 = 2000;
const DIRECT_METRIC: u32 = 2001;
/// A socket that is bound to the relayed interface needs a route there.
const STANDBY_METRIC: u32 = 2002;
/// Before the rules of most VPNs, which may divert all traffic.
const RULE_PRIORITY: u32 = 76;
/// The ports below Linux's ephemeral ones. A rule for all ports would also catch a pod's replies to
/// a node that has come to a node port, whose requests a strict `rp_filter` would then drop.
const SERVER_PORTS: (u16, u16) = (1, 32_767);
/// The size of `struct rtmsg` and of `struct fib_rule_hdr`.
const HEADER_BYTES: usize = 12;

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    /// `None` for a blackhole. Those sort first, and so are added first.
    link: Option<u32>,
    table: u32,
    destination: IpNet,
    metric: u32,
}

/// The packets that a rule sends to the table of node addresses.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Selector {
    /// Also decides the IP family.
    source: IpNet,
    mark: Option<u32>,
    /// The first and the last destination port.
    ports: Option<(u16, u16)>,
}

/// The numbers by which a node's routes are made and recognized.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Routes {
    /// The metric of its blackholes, and the number of its table of node addresses.
    tag: u32,
    /// The index of each [`Lane`]'s interface, if they exist.
    links: Option<[u32; 2]>,
}

impl Routes {
    pub(crate) fn new(id: NodeId, links: Option<[u32; 2]>) -> Self {
        let tag = 0x4000_0000 | (id.number() & 0x3fff_ffff);
        Self { tag, links }
    }

    fn route(&self, table: u32, destination: IpNet, lane: Lane, metric: u32) -> Option<Route> {
        Some(Route {
            link: Some(self.links?[lane as usize]),
            table,
            destination,
            metric,
        })
    }

    /// Returns the routes that send the pod ranges `cover` and the node `addresses` directly.
    pub(crate) fn direct(
        &self,
        cover: &[IpNet],
        addresses: impl Iterator<Item = IpAddr>,
    ) -> BTreeSet<Route> {
        let mut routes = BTreeSet::new();
        for (table, destination) in self.in_tables(cover, addresses) {
            routes.insert(Route {
                link: None,
                table,
                destination,
                metric: self.tag,
            });
            routes.extend(self.route(table, destination, Lane::Direct, DIRECT_METRIC));
        }
        for range in cover {
            routes.extend(self.route(MAIN_TABLE, *range, Lane::Relayed, STANDBY_METRIC));
        }
        routes
    }

    /// Returns the further routes of a peer that is behind a relay.
    pub(crate) fn relayed(&self, pods: &[IpNet], addresses: &[IpAddr]) -> BTreeSet<Route> {
        let all = self.in_tables(pods, addresses.iter().copied());
        all.filter_map(|(table, to)| self.route(table, to, Lane::Relayed, RELAYED_METRIC))
            .collect()
    }

    fn in_tables(
        &self,
        pods: &[IpNet],
        addresses: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = (u32, IpNet)> {
        let pods = pods.iter().map(|range| (MAIN_TABLE, *range));
        pods.chain(addresses.map(|address| (self.tag, address.into())))
    }

    /// Lists the node's routes.
    pub(crate) fn list(&self, netlink: &Netlink) -> io::Result<BTreeSet<Route>> {
        let all = netlink.dump_families(|family| {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            message.header.protocol = PROTOCOL.into();
            Request::GetRoute(message)
        });
        let all = all.map_err(during("list routes"))?;

        let is_own = |route: &Route| match route.link {
            Some(link) => self.links.is_some_and(|links| links.contains(&link)),
            None => route.metric == self.tag,
        };
        let tagged = all
            .iter()
            .filter(|message| message.get(5) == Some(&PROTOCOL));
        Ok(tagged
            .filter_map(|message| parse_route(message))
            .filter(is_own)
            .collect())
    }

    /// Makes the packets from the ranges `pods`, and marked ones, use the table of node addresses.
    pub(crate) fn set_rules(&self, netlink: &Netlink, pods: &[IpNet]) -> io::Result<()> {
        let mut wanted = BTreeSet::new();
        for range in pods {
            wanted.insert(Selector {
                source: IpNet::new_assert(range.addr(), 0).trunc(),
                mark: Some(MARK),
                ports: None,
            });
            // This one also holds without the nftables table that sets the mark.
            wanted.insert(Selector {
                source: range.trunc(),
                mark: None,
                ports: Some(SERVER_PORTS),
            });
        }

        let all = match netlink.dump(Request::GetRule(RuleMessage::default())) {
            Err(e) if pods.is_empty() && e.kind() == io::ErrorKind::Unsupported => vec![],
            all => all.map_err(during("list routing rules"))?,
        };
        let present = BTreeSet::from_iter(all.iter().filter_map(|m| parse_rule(m, self.tag)));
        for selector in wanted.difference(&present) {
            let request = Request::NewRule(rule_message(selector, self.tag));
            let added = netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[Errno::EEXIST]);
            added.map_err(during("add a routing rule, which needs IP_MULTIPLE_TABLES"))?;
        }
        for selector in present.difference(&wanted) {
            let request = Request::DelRule(rule_message(selector, self.tag));
            let deleted = netlink.change(request, 0, &[Errno::ENOENT]);
            deleted.map_err(during("delete a routing rule"))?;
        }
        Ok(())
    }
}

/// Changes the routes `present` into `wanted`. It adds before it deletes, so that no packet finds a
/// gap. It tries every change, and returns the first error.
pub(crate) fn replace(
    netlink: &Netlink,
    present: &BTreeSet<Route>,
    wanted: &BTreeSet<Route>,
) -> io::Result<()> {
    let mut result = Ok(());
    for route in wanted.difference(present) {
        let request = Request::NewRoute(route_message(route));
        let added = netlink.change(request, NLM_F_CREATE | NLM_F_REPLACE, &[]);
        result = result.and(added.map_err(during(format!("route {}", route.destination))));
    }
    for route in present.difference(wanted) {
        let request = Request::DelRoute(route_message(route));
        let deleted = netlink.change(request, 0, &[Errno::ESRCH, Errno::ENODEV]);
        let step = format!("delete the route to {}", route.destination);
        result = result.and(deleted.map_err(during(step)));
    }
    result
}

fn route_message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(route.destination.addr());
    message.header.destination_prefix_length = route.destination.prefix_len();
    message.header.protocol = PROTOCOL.into();
    message.attributes = vec![
        RouteAttribute::Destination(route.destination.network().into()),
        RouteAttribute::Table(route.table),
        RouteAttribute::Priority(route.metric),
    ];

    // Unlike `unreachable`, a blackhole lets a new connection outlast a restart.
    message.header.kind = RouteType::BlackHole;
    if let Some(link) = route.link {
        message.header.kind = RouteType::Unicast;
        message.header.scope = RouteScope::Link;
        message.attributes.push(RouteAttribute::Oif(link));
    }
    message
}

fn rule_message(selector: &Selector, table: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(selector.source.addr());
    message.header.src_len = selector.source.prefix_len();
    message.header.action = RuleAction::ToTable;

    let has_source = selector.source.prefix_len() > 0;
    let ports = selector
        .ports
        .map(|(start, end)| RulePortRange { start, end });
    let attributes = [
        Some(RuleAttribute::Table(table)),
        Some(RuleAttribute::Priority(RULE_PRIORITY)),
        // systemd-networkd deletes the rules of any other protocol that it has not made.
        Some(RuleAttribute::Protocol(RouteProtocol::Kernel)),
        has_source.then(|| RuleAttribute::Source(selector.source.network())),
        selector.mark.map(RuleAttribute::FwMark),
        selector.mark.map(RuleAttribute::FwMask),
        ports.map(RuleAttribute::DestinationPortRange),
    ];
    message.attributes = attributes.into_iter().flatten().collect();
    message
}

/// Decodes `struct rtmsg` and its attributes.
fn parse_route(message: &[u8]) -> Option<Route> {
    const RTA_DST: u16 = 1;
    const RTA_OIF: u16 = 4;
    const RTA_PRIORITY: u16 = 6;
    const RTA_TABLE: u16 = 15;
    let (header, rest) = message.split_at_checked(HEADER_BYTES)?;
    let attributes = attributes(rest);
    let integer = |kind| attributes.get(&kind).and_then(|value| number(value));

    // The kernel lists an IPv6 blackhole with loopback as its link.
    let is_unicast = RouteType::from(header[7]) == RouteType::Unicast;
    Some(Route {
        link: integer(RTA_OIF).filter(|_| is_unicast),
        table: integer(RTA_TABLE)?,
        destination: network(header[0], attributes.get(&RTA_DST).copied(), header[1])?,
        metric: integer(RTA_PRIORITY)?,
    })
}

/// Decodes `struct fib_rule_hdr` and its attributes, if the rule leads to `table`.
fn parse_rule(message: &[u8], table: u32) -> Option<Selector> {
    const FRA_SRC: u16 = 2;
    const FRA_FWMARK: u16 = 10;
    const FRA_TABLE: u16 = 15;
    const FRA_DPORT_RANGE: u16 = 24;
    let (header, rest) = message.split_at_checked(HEADER_BYTES)?;
    let attributes = attributes(rest);
    if number(attributes.get(&FRA_TABLE)?)? != table {
        return None;
    }

    let ports = attributes.get(&FRA_DPORT_RANGE).and_then(|value| {
        let [a, b, c, d] = *value.first_chunk::<4>()?;
        Some((u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])))
    });
    Some(Selector {
        source: network(header[0], attributes.get(&FRA_SRC).copied(), header[2])?,
        mark: attributes.get(&FRA_FWMARK).and_then(|value| number(value)),
        ports,
    })
}

/// Decodes a prefix, whose address is left out if its length is 0.
fn network(family: u8, address: Option<&[u8]>, prefix_bits: u8) -> Option<IpNet> {
    let any: IpAddr = match AddressFamily::from(family) {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    IpNet::new(
        address.and_then(nfnetlink::address).unwrap_or(any),
        prefix_bits,
    )
    .ok()
}
