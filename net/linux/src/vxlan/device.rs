//! A VXLAN interface, with its address, neighbours and forwarding database.

use super::PORT;
use crate::{
    NodeId,
    annotations::{VNI, Vtep},
    family::Family,
    host_gateway::{NextHop, first_error},
    netlink::{Link, Netlink, Route, attributes, during, link_message, number},
    nfnetlink,
};
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage as Request,
    link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo},
    neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
};
use nix::errno::Errno;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
};

const NAME_PREFIX: &str = "lvx";
pub(super) const ETHERNET_MTU_BYTES: u32 = 1500;

/// A neighbour, or in the bridge family an entry of the forwarding database.
type Entry = (IpAddr, [u8; 6]);

#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) link: Link,
    /// The source of the outer packets.
    pub(super) local: IpAddr,
}

fn name(id: NodeId, family: Family) -> String {
    match family {
        Family::V4 => format!("{NAME_PREFIX}4{id}"),
        Family::V6 => format!("{NAME_PREFIX}6{id}"),
    }
}

/// Deletes the interface, and with it its routes and the UDP socket.
pub(super) fn delete(netlink: &Netlink, id: NodeId, family: Family) -> io::Result<()> {
    let link = netlink.link(&name(id, family))?;
    link.map_or(Ok(()), |link| netlink.delete_link(&link))
}

/// Returns the interface of another node in this namespace, which holds the VNI and the port.
pub(super) fn of_sibling(
    netlink: &Netlink,
    id: NodeId,
    family: Family,
) -> io::Result<Option<Link>> {
    let is_sibling = |link: &Link| {
        let digits = link.name.strip_prefix(NAME_PREFIX).and_then(|n| n.get(1..));
        let other = digits.and_then(|digits| digits.parse::<NodeId>().ok());
        other.is_some_and(|other| other != id && link.name == name(other, family))
    };
    Ok(netlink.links()?.into_iter().find(is_sibling))
}

/// Returns the names of other programs' interfaces that have the VNI and the port.
pub(super) fn conflicting(netlink: &Netlink) -> io::Result<Vec<String>> {
    let mut links = netlink.links()?;
    // An interface that takes every VNI, as Cilium's does, is listed with 0.
    links.retain(|link| matches!(link.vxlan, Some((0 | VNI, PORT))));
    let names = links.into_iter().map(|link| link.name);
    Ok(names
        .filter(|name| !name.starts_with(NAME_PREFIX))
        .collect())
}

/// Returns the route to the pods `range` through the tunnel interface `link`.
pub(super) fn tunnel_route(id: NodeId, range: IpNet, link: u32) -> Route {
    let address = range.network();
    Route {
        onlink: true,
        ..NextHop { address, link }.route(id, range)
    }
}

/// Returns the MTU of the link that has `address`, or that of Ethernet if it is loopback.
pub(super) fn underlay_mtu(netlink: &Netlink, address: IpAddr) -> io::Result<u32> {
    let addresses = netlink.addresses()?;
    let holder = addresses.iter().find(|(_, a)| a.addr() == address);
    let links = netlink.links()?;
    let link = holder.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
    let link = link.filter(|link| !link.loopback);
    Ok(link.map_or(ETHERNET_MTU_BYTES, |link| link.mtu))
}

impl Device {
    /// Takes over the interface, or creates it. A new one is down, so its port is still closed.
    pub(super) fn ensure(
        netlink: &Netlink,
        id: NodeId,
        local: IpAddr,
        mtu: u32,
    ) -> io::Result<Self> {
        let name = name(id, Family::of(local));
        // The alias records what cannot be changed later.
        let alias = format!("VXLAN from {local}");
        match netlink.link(&name)? {
            Some(link) if link.alias == alias => {
                // In place, because a new interface would end the masqueraded connections.
                if link.mtu != mtu {
                    let message = link_message(link.index, vec![LinkAttribute::Mtu(mtu)]);
                    let set = netlink.change(Request::SetLink(message), 0, &[]);
                    set.map_err(during(format!("set the MTU of {name} to {mtu}")))?;
                }
                return Ok(Self { link, local });
            }
            Some(link) => netlink.delete_link(&link)?,
            None => {}
        }
        let settings = vec![
            InfoVxlan::Id(VNI),
            InfoVxlan::Port(PORT),
            InfoVxlan::Learning(false),
            match local {
                IpAddr::V4(address) => InfoVxlan::Local(address),
                IpAddr::V6(address) => InfoVxlan::Local6(address),
            },
        ];
        let attributes = vec![
            LinkAttribute::IfName(name.clone()),
            LinkAttribute::Address(Vtep::at(local).mac.to_vec()),
            LinkAttribute::Mtu(mtu),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Vxlan),
                LinkInfo::Data(InfoData::Vxlan(settings)),
            ]),
        ];
        let request = Request::NewLink(link_message(0, attributes));
        let created = netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
        created.map_err(|e| {
            let hint = match e.kind() {
                io::ErrorKind::AlreadyExists => {
                    "another interface, such as flannel.1, has the same VNI and port: delete it, \
                     or use the backend none to leave the tunnel to its program"
                }
                _ => "load the kernel module vxlan, or use host-gw",
            };
            io::Error::new(e.kind(), format!("cannot create {name}: {e}; {hint}"))
        })?;
        let link = netlink.existing_link(&name)?;
        netlink.set_alias(link.index, &alias)?;
        Ok(Self { link, local })
    }

    /// Opens the port. With `pods`, the node's ranges, it also sets the address from which the
    /// node itself sends, so that the replies return through the tunnel.
    pub(super) fn start(&self, netlink: &Netlink, pods: Option<&[IpNet]>) -> io::Result<()> {
        let (index, family) = (self.link.index, Family::of(self.local));
        if !self.link.up {
            self.set_sysctls()?;
            let started = netlink.set_up(index);
            started.map_err(during(format!("open UDP port {PORT} for VXLAN")))?;
        }
        let Some(pods) = pods else {
            return Ok(());
        };
        let mut networks = pods.iter().map(IpNet::network);
        let wanted = networks.find(|a| Family::of(*a) == family).map(IpNet::from);
        let mut present = netlink.addresses()?;
        present.retain(|(link, _)| *link == index);
        if let Some(address) = wanted.filter(|a| !present.contains(&(index, *a))) {
            netlink.add_address(index, address)?;
        }
        let mut stale = present.into_iter().filter(|(_, a)| Some(*a) != wanted);
        stale.try_for_each(|(_, address)| netlink.delete_address(index, address))
    }

    fn set_sysctls(&self) -> io::Result<()> {
        let settings: &[_] = match Family::of(self.local) {
            // Loose, because a peer's replies to our pods come from its node address.
            Family::V4 => &[
                ("ipv4", "rp_filter", "2"),
                ("ipv4", "accept_redirects", "0"),
                ("ipv6", "disable_ipv6", "1"),
            ],
            Family::V6 => &[
                ("ipv6", "accept_ra", "0"),
                ("ipv6", "accept_dad", "0"),
                ("ipv6", "addr_gen_mode", "1"),
                ("ipv6", "disable_ipv6", "0"),
            ],
        };
        for (family, name, value) in settings {
            let path = format!("/proc/sys/net/{family}/conf/{}/{name}", self.link.name);
            match fs::write(&path, value) {
                // A kernel without IPv6.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                written => written.map_err(during(format!("write {path}")))?,
            }
        }
        Ok(())
    }

    /// Maps each range's network address, the gateway of its route, to the peer's MAC, and that
    /// MAC to the peer's address. Removes all other entries.
    pub(super) fn set_peers(&self, netlink: &Netlink, peers: &[(IpNet, Vtep)]) -> io::Result<()> {
        let database = peers.iter().map(|(_, vtep)| (vtep.address, vtep.mac));
        let gateways = peers.iter().map(|(pods, vtep)| (pods.network(), vtep.mac));
        let family = crate::netlink::family(self.local);
        first_error(
            self.replace(netlink, AddressFamily::Bridge, database.collect()),
            self.replace(netlink, family, gateways.collect()),
        )
    }

    fn replace(
        &self,
        netlink: &Netlink,
        family: AddressFamily,
        wanted: BTreeSet<Entry>,
    ) -> io::Result<()> {
        let present = self.entries(netlink, family)?;
        let message = |(address, mac): Entry| {
            let mut message = NeighbourMessage::default();
            message.header.family = family;
            message.header.ifindex = self.link.index;
            message.header.state = NeighbourState::Permanent;
            if family == AddressFamily::Bridge {
                message.header.flags = NeighbourFlags::Own;
            }
            message.attributes = vec![
                NeighbourAttribute::Destination(address.into()),
                NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
            ];
            message
        };
        let step = |verb, (address, _): &Entry| {
            during(format!(
                "{verb} the entry for {address} on {}",
                self.link.name
            ))
        };
        // Deleting goes first, because an old and a new entry can have the same key.
        let deleted = present.difference(&wanted).map(|entry| {
            let request = Request::DelNeighbour(message(*entry));
            let deleted = netlink.change(request, 0, &[Errno::ENOENT]);
            deleted.map_err(step("delete", entry))
        });
        let added = wanted.difference(&present).map(|entry| {
            let request = Request::NewNeighbour(message(*entry));
            let added = netlink.change(request, NLM_F_CREATE | NLM_F_REPLACE, &[]);
            added.map_err(step("add", entry))
        });
        deleted.chain(added).fold(Ok(()), first_error)
    }

    /// Lists the permanent entries.
    fn entries(&self, netlink: &Netlink, family: AddressFamily) -> io::Result<BTreeSet<Entry>> {
        const NDA_DST: u16 = 1;
        const NDA_LLADDR: u16 = 2;
        const NUD_PERMANENT: u16 = 0x80;
        let mut message = NeighbourMessage::default();
        message.header.family = family;
        let all = netlink.dump(Request::GetNeighbour(message));
        let all = all.map_err(during(format!("list the entries of {}", self.link.name)))?;
        // Decodes `struct ndmsg` and its attributes.
        let parse = |message: &Vec<u8>| {
            let (header, rest) = message.split_at_checked(12)?;
            let state = u16::from_ne_bytes([header[8], header[9]]);
            if number(&header[4..])? != self.link.index || state & NUD_PERMANENT == 0 {
                return None;
            }
            let found: BTreeMap<u16, &[u8]> = attributes(rest);
            let mac = <[u8; 6]>::try_from(*found.get(&NDA_LLADDR)?).ok()?;
            Some((nfnetlink::address(found.get(&NDA_DST)?)?, mac))
        };
        Ok(all.iter().filter_map(parse).collect())
    }
}
