//! Chooses the ranges that pods get their addresses from.

use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A smaller range has no address besides the network, gateway and broadcast addresses.
const MIN_HOST_BITS: u8 = 2;
/// Interface names hold this many bits of an address.
const MAX_HOST_BITS: u8 = 24;
const MIN_PREFIX_BITS: u8 = 8;

/// Returns the usable ranges, at most one for each family, and the fault of the first other one.
pub(super) fn usable(ranges: &[IpNet]) -> (Vec<IpNet>, Option<String>) {
    let (mut usable, mut fault) = (Vec::<IpNet>::new(), None);
    for range in ranges.iter().map(IpNet::trunc) {
        let longest = range.max_prefix_len() - MIN_HOST_BITS;
        let why = if !(MIN_PREFIX_BITS..=longest).contains(&range.prefix_len()) {
            format!("must be between /{MIN_PREFIX_BITS} and /{longest}")
        } else if of_family(&usable, range.addr()).is_some() {
            "is the second of its IP family".to_owned()
        } else {
            usable.push(range);
            continue;
        };
        fault.get_or_insert(format!("the pod range {range} {why}"));
    }
    (usable, fault)
}

/// Returns the networks to lease from. Without IPv4 the interfaces are named after the IPv6
/// addresses, so only as many of those are used as there are names.
pub(super) fn pools(ranges: &[IpNet]) -> Vec<IpNet> {
    match ranges {
        [only] => {
            let prefix = only.prefix_len().max(only.max_prefix_len() - MAX_HOST_BITS);
            vec![IpNet::new_assert(only.network(), prefix)]
        }
        _ => ranges.to_vec(),
    }
}

/// Returns the first address of a range.
pub(super) fn gateway(range: &IpNet) -> IpAddr {
    match range.network() {
        IpAddr::V4(network) => Ipv4Addr::from(u32::from(network) | 1).into(),
        IpAddr::V6(network) => Ipv6Addr::from(u128::from(network) | 1).into(),
    }
}

/// Returns the first of `ranges` that has the family of `address`.
pub(super) fn of_family(ranges: &[IpNet], address: IpAddr) -> Option<IpNet> {
    let mut all = ranges.iter().copied();
    all.find(|range| range.addr().is_ipv4() == address.is_ipv4())
}

pub(super) fn covers(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

/// Returns the sources to masquerade for a plugin that has `subnets` on a node with the pod `range`.
pub(super) fn masqueraded(range: IpNet, subnets: &[IpNet], cluster: &[IpNet]) -> Option<IpNet> {
    let overlaps = |subnet: &&IpNet| subnet.contains(&range) || range.contains(*subnet);
    let subnet = subnets.iter().find(overlaps)?;

    // A subnet that exceeds the cluster's range may have other machines.
    if subnet.contains(&range) && cluster.iter().any(|whole| whole.contains(subnet)) {
        Some(subnet.trunc())
    } else {
        Some(range)
    }
}

/// Returns whether a plugin's `subnets` are unknown, or wider than the node's pod `ranges`.
pub(super) fn spans(subnets: &[IpNet], ranges: &[IpNet]) -> bool {
    let is_wider = |subnet: &IpNet| {
        of_family(ranges, subnet.addr()).is_some_and(|own| subnet.prefix_len() < own.prefix_len())
    };
    subnets.is_empty() || subnets.iter().any(is_wider)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(text: &str) -> Vec<IpNet> {
        text.split_whitespace()
            .map(|net| net.parse().unwrap())
            .collect()
    }

    #[test]
    fn pod_range_counts_only_as_far_as_the_plugin_uses_it() {
        let own = nets("10.42.1.0/24");
        for (subnets, sources, is_spanning) in [
            ("", "", true),
            ("10.42.9.0/24", "", false),
            ("fd42::/64 10.42.1.0/24", "10.42.1.0/24", false),
            ("10.42.1.0/25 10.42.1.128/25", "10.42.1.0/24", false),
            ("10.42.0.0/16", "10.42.0.0/16", true),
            ("10.0.0.0/8", "10.42.1.0/24", true),
        ] {
            let found = masqueraded(own[0], &nets(subnets), &nets("10.42.0.0/16"));
            assert_eq!(Vec::from_iter(found), nets(sources), "{subnets}");
            assert_eq!(spans(&nets(subnets), &own), is_spanning, "{subnets}");
        }
    }
}
