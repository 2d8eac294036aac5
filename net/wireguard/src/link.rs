//! The settings and addresses of the node's interfaces.

use crate::options::ETHERNET_MTU_BYTES;
use ipnet::IpNet;
use luthier_net_linux::netlink::{Link, Netlink, during, link_message};
use netlink_packet_route::{RouteNetlinkMessage as Request, link::LinkAttribute};
use std::{fs, io, net::IpAddr};

/// The packets that may wait for the userspace implementation: some twenty bursts of TCP.
const QUEUE_PACKETS: u32 = 1000;
const SYSCTLS: [(&str, &str, &str); 5] = [
    // Loose, because a packet may arrive on the other interface than its reply leaves on.
    ("ipv4", "rp_filter", "2"),
    ("ipv4", "accept_redirects", "0"),
    ("ipv6", "accept_ra", "0"),
    // No link-local address.
    ("ipv6", "addr_gen_mode", "1"),
    ("ipv6", "disable_ipv6", "0"),
];

/// Returns the smallest MTU of the links that have `addresses`, or else that of Ethernet.
pub(crate) fn underlay_mtu(netlink: &Netlink, addresses: &[IpAddr]) -> io::Result<u32> {
    let mut held = netlink.addresses()?;
    held.retain(|(_, address)| addresses.contains(&address.addr()));

    let is_holder = |link: &Link| !link.loopback && held.iter().any(|(at, _)| *at == link.index);
    let holders = netlink.links()?.into_iter().filter(is_holder);
    let smallest = holders.map(|link| link.mtu).min();
    Ok(smallest.unwrap_or(ETHERNET_MTU_BYTES))
}

/// Gives a tunnel interface its settings. It is changed in place, because a new one would end the
/// masqueraded connections.
pub(crate) fn configure(netlink: &Netlink, link: &Link, mtu: u32) -> io::Result<()> {
    // First, because below 1280 bytes an interface has no settings for IPv6.
    if link.mtu != mtu || !link.up {
        let attributes = vec![
            LinkAttribute::Mtu(mtu),
            LinkAttribute::TxQueueLen(QUEUE_PACKETS),
        ];
        let request = Request::SetLink(link_message(link.index, attributes));
        let set = netlink.change(request, 0, &[]);
        set.map_err(during(format!("set the MTU of {} to {mtu}", link.name)))?;
    }

    for (family, name, value) in SYSCTLS {
        let path = format!("/proc/sys/net/{family}/conf/{}/{name}", link.name);
        match fs::read_to_string(&path) {
            // A kernel without IPv6.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Ok(present) if present.trim() == value => {}
            _ => fs::write(&path, value).map_err(during(format!("write {path}")))?,
        }
    }
    Ok(())
}

/// Makes `wanted` the addresses of an interface.
pub(crate) fn set_addresses(netlink: &Netlink, link: u32, wanted: &[IpAddr]) -> io::Result<()> {
    let mut present = netlink.addresses()?;
    present.retain(|(at, _)| *at == link);

    for address in wanted.iter().copied().map(IpNet::from) {
        if !present.contains(&(link, address)) {
            netlink.add_address(link, address)?;
        }
    }
    let mut stale = present
        .into_iter()
        .filter(|(_, a)| !wanted.contains(&a.addr()));
    stale.try_for_each(|(_, address)| netlink.delete_address(link, address))
}

/// Deletes an interface, and with it its routes. Succeeds if there is none.
pub(crate) fn delete(netlink: &Netlink, name: &str) -> io::Result<()> {
    let link = netlink.link(name)?;
    link.map_or(Ok(()), |link| netlink.delete_link(&link))
}
