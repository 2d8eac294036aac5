//! `flannel-iface`. Pod traffic uses the link of the node's address, so the flag selects that.

use crate::Outcome;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use std::net::IpAddr;

pub(super) const FLAG: &str = "flannel-iface";

/// Returns the interface's first address of each family, or none if the values of `--node-ip`
/// select the interface already.
pub(super) fn node_addresses(interface: &str, node_ip: &[String]) -> Outcome<Vec<IpAddr>> {
    let entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let mut addresses = Vec::from_iter(entries.filter_map(|entry| usable(&entry.address?)));
    if addresses.is_empty() {
        return Err(format!("this machine has no interface {interface} with an address").into());
    }

    let given = node_ip.iter().flat_map(|list| list.split(','));
    let given: Vec<IpAddr> = given.filter_map(|text| text.trim().parse().ok()).collect();
    if let Some(other) = given.iter().find(|ip| !addresses.contains(ip)) {
        return Err(format!(
            "Luthier has no separate interface for pod traffic, and the node-ip {other} is not on \
             {interface}"
        )
        .into());
    }
    if !given.is_empty() {
        return Ok(Vec::new());
    }

    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.dedup_by_key(|ip| ip.is_ipv6());
    Ok(addresses)
}

fn usable(address: &SockaddrStorage) -> Option<IpAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(v4.ip().into());
    }
    let v6 = address.as_sockaddr_in6()?.ip();
    (!v6.is_unicast_link_local() && !v6.is_loopback()).then_some(v6.into())
}
