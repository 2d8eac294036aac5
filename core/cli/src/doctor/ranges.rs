//! The check that the cluster's ranges do not overlap the machine's networks, or each other.
//!
//! The formats of `/proc/net/route` and `/proc/net/ipv6_route` are those of Linux's
//! `net/ipv4/fib_trie.c` and `net/ipv6/ip6_fib.c`.

use super::{Findings, Problem, Skipped, start::Start};
use crate::args::NetworkKind;
use ipnet::IpNet;
use luthier_net::NodeRanges;
use luthier_net_cni::{CniOptions, ConfigSummary};
use luthier_net_linux::{NodeId, PodNetwork, PodNetworkOptions};
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

pub(super) const DEFAULT_PODS: &str = "10.42.0.0/16";
pub(super) const DEFAULT_SERVICES: &str = "10.43.0.0/16";
/// The start of the name of a node's own device. Its ID follows.
const DEVICE_PREFIX: &str = "luthier";
const LAN_PLUGINS: [&str; 6] = [
    "aws-cni",
    "dhcp",
    "host-device",
    "ipvlan",
    "macvlan",
    "vlan",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Pods,
    Services,
}

/// An address of the machine with its prefix, or a route.
#[derive(Debug, PartialEq, Eq)]
struct HostNetwork {
    network: IpNet,
    interface: String,
    /// `None` for an address.
    route_metric: Option<u32>,
}

pub(super) fn check(start: &Start<'_>) -> Findings {
    start.needs_pod_network()?;
    // Other clusters' nodes matter only to a new cluster. A node of an existing one may share the
    // machine with its peers.
    let is_new = is_new_cluster(start);
    let recorded = recorded_ranges(start);

    let mut problems = Vec::new();
    let mut ranges = Vec::<(Purpose, IpNet)>::new();
    for purpose in [Purpose::Pods, Purpose::Services] {
        let (given, default) = match purpose {
            Purpose::Pods => (&start.server.loops.cluster_cidr, DEFAULT_PODS),
            Purpose::Services => (&start.server.service_cidr, DEFAULT_SERVICES),
        };
        let texts = match recorded.get(purpose.setting()) {
            _ if !given.is_empty() => given.join(","),
            Some(recorded) => recorded.clone(),
            None if is_new => default.to_owned(),
            None => continue,
        };
        for text in texts.split_terminator(',') {
            match text.trim().parse() {
                Ok(range) => ranges.push((purpose, range)),
                Err(_) => problems.push(Problem::new(
                    format!("`{text}` is not a {}", purpose.noun()),
                    format!("give --{} a range such as {default}", purpose.setting()),
                )),
            }
        }
    }
    if ranges.is_empty() && problems.is_empty() {
        return Err(Skipped("the cluster's ranges are not recorded here"));
    }
    problems.extend(overlap_of_ranges(&ranges));

    let mut networks = host_networks();
    if !is_new {
        remove_those_of_nodes(&mut networks);
    }
    if cni_config(start).is_some_and(|config| puts_pods_on_lan(&config)) {
        ranges.retain(|(purpose, _)| *purpose == Purpose::Services);
    }

    // Another program then has interfaces and routes in the pod range, but not the uplink's address.
    let network = &start.node.network;
    let is_shared = network.network == Some(NetworkKind::Cni) || network.leaves_routes_to_others();
    for (purpose, range) in ranges {
        let all_count = purpose == Purpose::Services || !is_shared;
        let mut colliding = networks.iter().filter(|one| one.collides_with(range));
        let found = colliding.find(|one| all_count || one.is_uplink_address(&networks));
        problems.extend(found.map(|one| one.problem(purpose, range, is_new)));
    }
    Ok(problems)
}

pub(super) fn is_new_cluster(start: &Start<'_>) -> bool {
    let joins = start.is_agent || start.server.clustering.server.is_some();
    !joins && !start.data_dir.join("pki").exists()
}

/// Returns the configuration of `--network cni`, unless a DaemonSet has yet to install it.
pub(super) fn cni_config(start: &Start<'_>) -> Option<ConfigSummary> {
    let network = &start.node.network;
    if network.network != Some(NetworkKind::Cni) {
        return None;
    }
    let mut options = CniOptions::new(start.data_dir.join("cni"));
    if let Some(directory) = &network.cni_conf_dir {
        options = options.with_conf_dir(directory);
    }
    ConfigSummary::read(&options).ok()
}

/// Returns whether pods are meant to have addresses of the machine's own network.
pub(super) fn puts_pods_on_lan(config: &ConfigSummary) -> bool {
    let mut programs = config.programs.iter();
    programs.any(|program| LAN_PLUGINS.contains(&program.as_str()))
}

impl Purpose {
    fn noun(self) -> &'static str {
        match self {
            Self::Pods => "pod range",
            Self::Services => "Service range",
        }
    }

    fn setting(self) -> &'static str {
        match self {
            Self::Pods => "cluster-cidr",
            Self::Services => "service-cidr",
        }
    }
}

/// Returns the comma-separated ranges of an existing cluster, by the name of their setting.
fn recorded_ranges(start: &Start<'_>) -> BTreeMap<String, String> {
    // The check of the store reports why one cannot be read.
    if let Ok(recorded) = &start.recorded
        && !recorded.is_empty()
    {
        return recorded.clone();
    }

    // The node's network knows the ranges that are in use.
    let Some(saved) = saved_ranges(start) else {
        return BTreeMap::new();
    };
    let of_peers = saved.peers.into_iter().flat_map(|peer| peer.pods);
    let pods = Vec::from_iter(saved.pods.into_iter().chain(of_peers));
    let entry = |purpose: Purpose, ranges: &[IpNet]| {
        let texts = Vec::from_iter(ranges.iter().map(IpNet::to_string));
        (purpose.setting().to_owned(), texts.join(","))
    };
    BTreeMap::from([
        entry(Purpose::Pods, &pods),
        entry(Purpose::Services, &saved.services),
    ])
}

pub(super) fn saved_ranges(start: &Start<'_>) -> Option<NodeRanges> {
    let id = fs::read_to_string(start.data_dir.join("id")).ok()?;
    let id = id.trim().parse::<NodeId>().ok()?;
    let options = PodNetworkOptions::new(id, start.data_dir.join("network"));
    let saved = PodNetwork::saved_ranges(&options).ok();
    saved.filter(|saved| !saved.services.is_empty())
}

/// Returns whether a new cluster can have `range` on this machine.
pub(crate) fn is_unused(range: IpNet) -> bool {
    !host_networks().iter().any(|one| one.collides_with(range))
}

pub(crate) fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

fn overlap_of_ranges(ranges: &[(Purpose, IpNet)]) -> Option<Problem> {
    let of = |wanted| ranges.iter().filter(move |(purpose, _)| *purpose == wanted);
    of(Purpose::Pods).find_map(|(_, pods)| {
        let (_, services) = of(Purpose::Services).find(|(_, range)| overlap(*pods, *range))?;
        Some(Problem::new(
            format!("the pod range {pods} overlaps the Service range {services}"),
            "change --cluster-cidr or --service-cidr",
        ))
    })
}

impl HostNetwork {
    fn collides_with(&self, range: IpNet) -> bool {
        match self.route_metric {
            // The cluster's routes win over a wider one, such as a VPN's for all traffic.
            Some(_) => range.contains(&self.network),
            // A single address hides no network. A node-local DNS cache holds a ClusterIP that way.
            None => {
                let is_single = self.network.prefix_len() == self.network.max_prefix_len();
                !is_single && overlap(range, self.network)
            }
        }
    }

    /// Returns whether this is an address of an interface that has a default route among `all`.
    fn is_uplink_address(&self, all: &[Self]) -> bool {
        let mut defaults = all.iter().filter(|one| one.network.prefix_len() == 0);
        self.route_metric.is_none() && defaults.any(|route| route.interface == self.interface)
    }

    fn problem(&self, purpose: Purpose, range: IpNet, is_new: bool) -> Problem {
        let Self {
            network, interface, ..
        } = self;
        let kind = if self.route_metric.is_some() {
            "route to"
        } else {
            "address"
        };
        let cause = format!(
            "the {} {range} overlaps the {kind} {network} on {interface}, so one of them cannot be \
             reached",
            purpose.noun()
        );

        let setting = purpose.setting();
        let remedy = if interface.starts_with(DEVICE_PREFIX) {
            format!(
                "that interface is another cluster's: stop it with `luthier down --data-dir DIR`, \
                 or choose another range with --{setting}. To check that cluster itself, pass its \
                 --cluster or --data-dir"
            )
        } else if is_new {
            format!("choose a range that no network of yours uses with --{setting}")
        } else {
            format!(
                "renumber that network, or start a server with another --{setting} and \
                 --change-setting {setting}"
            )
        };
        Problem::new(cause, remedy)
    }
}

/// Leaves out the addresses and routes of Luthier's nodes. A node has its ID in the names of its
/// interfaces, and as the metric of its routes over other interfaces.
fn remove_those_of_nodes(networks: &mut Vec<HostNetwork>) {
    let interfaces = getifaddrs()
        .into_iter()
        .flatten()
        .map(|one| one.interface_name);
    let id_of = |name: String| Some(name.strip_prefix(DEVICE_PREFIX)?.to_owned());
    for id in interfaces.filter_map(id_of) {
        let metric = u32::from_str_radix(&id, 16).ok();
        let has_metric = |one: &HostNetwork| metric.is_some() && one.route_metric == metric;
        networks.retain(|one| !one.interface.contains(&id) && !has_metric(one));
    }
    // The mesh drops the packets to pods without a route. Such routes are listed without a link.
    networks.retain(|one| one.route_metric.is_none() || !matches!(&*one.interface, "*" | "lo"));
}

fn host_networks() -> Vec<HostNetwork> {
    let ip = |address: Option<SockaddrStorage>| {
        let address = address?;
        let ipv4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        ipv4.or(address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    };
    let addresses = getifaddrs().into_iter().flatten().filter_map(|one| {
        Some(HostNetwork {
            network: IpNet::with_netmask(ip(one.address)?, ip(one.netmask)?).ok()?,
            interface: one.interface_name,
            route_metric: None,
        })
    });

    // A kernel without IPv6 lacks the second file.
    let ipv4 = fs::read_to_string("/proc/net/route").unwrap_or_default();
    let ipv6 = fs::read_to_string("/proc/net/ipv6_route").unwrap_or_default();
    let routes = ipv4.lines().filter_map(ipv4_route);
    addresses
        .chain(routes)
        .chain(ipv6.lines().filter_map(ipv6_route))
        .collect()
}

fn ipv4_route(line: &str) -> Option<HostNetwork> {
    let [interface, destination, _, _, _, _, metric, mask, ..] =
        Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    let ip = |hex| Some(Ipv4Addr::from(u32::from_str_radix(hex, 16).ok()?.to_ne_bytes()).into());
    Some(HostNetwork {
        network: IpNet::with_netmask(ip(destination)?, ip(mask)?).ok()?,
        interface: interface.to_owned(),
        // Some kernels print it as a signed number.
        route_metric: Some(metric.parse::<i64>().ok()? as u32),
    })
}

fn ipv6_route(line: &str) -> Option<HostNetwork> {
    const RTF_LOCAL: u32 = 1 << 31;
    let [destination, prefix, _, _, _, metric, _, _, flags, interface] =
        Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    // This file also has the local table, with a route for each address.
    if u32::from_str_radix(flags, 16).ok()? & RTF_LOCAL != 0 {
        return None;
    }
    let ip = Ipv6Addr::from(u128::from_str_radix(destination, 16).ok()?);
    Some(HostNetwork {
        network: IpNet::new(ip.into(), u8::from_str_radix(prefix, 16).ok()?).ok()?,
        interface: interface.to_owned(),
        route_metric: Some(u32::from_str_radix(metric, 16).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_collides_with_any_overlapping_link_and_only_with_routes_inside_it() {
        for (network, is_route, expected) in [
            ("10.42.7.1/24", false, true),
            ("10.0.0.5/8", false, true),
            ("10.41.0.1/16", false, false),
            ("10.42.0.10/32", false, false),
            ("10.42.0.0/16", true, true),
            ("10.42.9.9/32", true, true),
            ("0.0.0.0/1", true, false),
            ("::/0", true, false),
        ] {
            let host = HostNetwork {
                network: network.parse().unwrap(),
                interface: "eth0".to_owned(),
                route_metric: is_route.then_some(0),
            };

            let collides = host.collides_with(DEFAULT_PODS.parse().unwrap());

            assert_eq!(collides, expected, "{network}");
        }
    }
}
