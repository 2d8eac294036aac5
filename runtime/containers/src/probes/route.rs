//! The test of whether the node has a route of its own to a pod.
//!
//! With macvlan or ipvlan it has none: its packets leave by an uplink, and never reach the pod.
//! The tables are those of proc_net(5).

use std::{fs, io, net::IpAddr, path::Path};

/// Returns whether packets for `pod` have no route, or leave by an uplink. Blocks.
pub(super) fn is_missing(pod: IpAddr, node_addresses: &[IpAddr]) -> io::Result<bool> {
    let name = if pod.is_ipv4() { "route" } else { "ipv6_route" };
    let table = fs::read_to_string(Path::new("/proc/thread-self/net").join(name))?;
    let Some(interface) = interface_to(&table, pod) else {
        return Ok(true);
    };

    if has_default_route(&table, pod, interface) {
        return Ok(true);
    }
    let is_hardware = Path::new("/sys/class/net")
        .join(interface)
        .join("device")
        .exists();
    let has_node_address = nix::ifaddrs::getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .filter_map(|entry| {
            let address = entry.address?;
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
        })
        .any(|address| node_addresses.contains(&address));
    Ok(is_hardware || has_node_address)
}

/// Returns the interface of the longest route to `pod`, unless it is the default or a blackhole.
fn interface_to(table: &str, pod: IpAddr) -> Option<&str> {
    let routes = table.lines().filter_map(|line| matching_route(line, pod));
    let (prefix_bits, interface) = routes.max_by_key(|(prefix_bits, _)| *prefix_bits)?;
    (prefix_bits > 0 && !matches!(interface, "*" | "lo")).then_some(interface)
}

/// Returns whether the default route of the family of `pod` leaves by `interface`.
fn has_default_route(table: &str, pod: IpAddr, interface: &str) -> bool {
    let mut routes = table.lines().filter_map(|line| matching_route(line, pod));
    routes.any(|route| route == (0, interface))
}

/// Returns the prefix length and the interface of a route, if it covers `pod`.
fn matching_route(line: &str, pod: IpAddr) -> Option<(u32, &str)> {
    let fields = Vec::from_iter(line.split_whitespace());
    let number = |index: usize| u128::from_str_radix(fields.get(index)?, 16).ok();
    match pod {
        IpAddr::V4(pod) => {
            let mask = number(7)?;
            let address = u128::from(u32::from_ne_bytes(pod.octets()));
            (address & mask == number(1)?).then_some((mask.count_ones(), *fields.first()?))
        }
        IpAddr::V6(pod) => {
            let prefix_bits = u32::try_from(number(1)?).ok()?;
            let common_bits = (pod.to_bits() ^ number(0)?).leading_zeros();
            (common_bits >= prefix_bits).then_some((prefix_bits, *fields.get(9)?))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_behind_the_default_route_or_a_blackhole_has_no_interface() {
        let v4 = "Iface Destination Gateway Flags RefCnt Use Metric Mask
            eth0 00000000 010200C0 0003 0 0 0 00000000
            * 00002A0A 00000000 0001 0 0 0 00FFFFFF
            veth1 07002A0A 00000000 0005 0 0 0 FFFFFFFF";
        let v6 = "fd000000000000000000000000000000 40 0 00 0 100 1 0 1 cni0";
        for (table, pod, expected) in [
            (v4, "10.42.0.7", Some("veth1")),
            (v4, "10.42.0.8", None),
            (v4, "198.51.100.1", None),
            (v6, "fd00::7", Some("cni0")),
            (v6, "fd01::7", None),
        ] {
            assert_eq!(interface_to(table, pod.parse().unwrap()), expected, "{pod}");
        }
    }

    #[test]
    fn interface_of_the_default_route_is_an_uplink() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask
            bond0 00000000 010200C0 0003 0 0 0 00000000
            bond0 000200C0 00000000 0001 0 0 0 00FFFFFF
            cni0 00002A0A 00000000 0001 0 0 0 00FFFFFF";
        for (pod, is_uplink) in [("192.0.2.7", true), ("10.42.0.7", false)] {
            let pod = pod.parse().unwrap();
            let interface = interface_to(table, pod).unwrap();
            assert_eq!(has_default_route(table, pod, interface), is_uplink, "{pod}");
        }
    }
}
