//! The macvlan of one pod. It has no end on the node, so it is found by the sandbox's path.

use super::{
    port::{Namespace, Port},
    saved::Macvlan,
    sysctl,
};
use crate::{
    NodeId,
    netlink::{Link, Netlink, in_namespace},
};
use std::{io, net::IpAddr};

/// Creates the macvlan beside the node's own unless it exists, and brings it up.
pub(super) fn ensure(
    port: &Port,
    host: &Netlink,
    namespace: &Namespace,
    mtu: u32,
) -> io::Result<Link> {
    let (pod, name) = (&namespace.netlink, &port.key.interface);
    let device = host.existing_link(&port.id.device())?;
    let existing = find(port, pod)?;
    if existing.as_ref().is_none_or(|l| l.peer != device.peer) {
        // The node's address has moved to another link.
        existing.map_or(Ok(()), |link| pod.delete_link(&link))?;
        // The kernel puts a macvlan of a macvlan on the parent of that one.
        host.add_macvlan(port.pod_end(), device.index, Some(&namespace.file), mtu)?;
    }
    // The link's routers must not give the pod further addresses or a way around its node.
    in_namespace(&namespace.file, || sysctl::ignore_routers(name))?;
    let link = pod.existing_link(name)?;
    pod.set_up(link.index)?;
    Ok(link)
}

pub(super) fn find(port: &Port, pod: &Netlink) -> io::Result<Option<Link>> {
    let end = port.pod_end();
    Ok(pod.link(end.name)?.filter(|link| link.mac == Some(end.mac)))
}

/// Succeeds if the sandbox is gone, or if its path now names another one.
pub(super) fn delete(macvlan: &Macvlan) -> io::Result<()> {
    let pod = match Namespace::open(&macvlan.namespace) {
        Ok(namespace) => namespace.netlink,
        Err(e) if Namespace::is_gone(&e) => return Ok(()),
        Err(e) => return Err(e),
    };
    let links = pod.links()?;
    let mut own = links.iter().filter(|link| link.mac == Some(macvlan.mac));
    own.try_for_each(|link| pod.delete_link(link))
}

/// Returns a locally administered address. It depends on the node, because clusters on one link
/// may have the same pod range.
pub(super) fn mac(id: NodeId, pod: IpAddr) -> [u8; 6] {
    let [a, b, ..] = crc32fast::hash(&id.device_mac()).to_be_bytes();
    let [c, d, e, f] = crate::node_id::fold(pod).to_be_bytes();
    [a & 0xfc | 0x02, b, c, d, e, f]
}
