//! The interface of one pod, with its addresses, routes and neighbour entries.

use super::{Mode, device::OWN_NAMESPACE, macvlan, ranges};
use crate::{
    NodeId, bandwidth,
    netlink::{Link, LinkName, Netlink, Route, during},
};
use ipnet::IpNet;
use luthier_net::{AttachKey, Attachment, Bandwidth, Interface, Lease};
use std::{
    fs::{self, File},
    io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::Path,
};

/// Loopback has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// A sandbox's network namespace, opened.
#[derive(Debug)]
pub(super) struct Namespace {
    pub(super) file: File,
    pub(super) netlink: Netlink,
}

impl Namespace {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let opening = || during(format!("open the network namespace {}", path.display()));
        let file = File::open(path).map_err(opening())?;
        let (theirs, ours) = (file.metadata()?, fs::metadata(OWN_NAMESPACE)?);
        if (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()) {
            let own = io::Error::new(io::ErrorKind::InvalidInput, "it is the node's own");
            return Err(opening()(own));
        }
        let netlink = Netlink::open_in(&file).map_err(opening())?;
        Ok(Self { file, netlink })
    }

    /// Returns whether an error of `open` means that the sandbox no longer exists. A path whose
    /// bind mount is gone is an ordinary file, which setns rejects.
    pub(super) fn is_gone(error: &io::Error) -> bool {
        use io::ErrorKind::{InvalidInput, NotFound};
        matches!(error.kind(), NotFound | InvalidInput)
    }
}

/// The interface that a lease stands for. Its names follow from the lease.
#[derive(Clone, Debug)]
pub(super) struct Port {
    pub(super) id: NodeId,
    pub(super) mode: Mode,
    pub(super) key: AttachKey,
    lease: Lease,
    /// The address after which it is named: the IPv4 address, if it has one.
    named_after: IpAddr,
    /// The name of the veth's host end.
    pub(super) host_name: String,
}

/// The node's side of all ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostSide {
    /// The node's pod ranges. Their gateways are the sources of the node's own packets to pods.
    pub(super) ranges: Vec<IpNet>,
    /// Whether packets may be translated from and to loopback addresses. Only with the rules
    /// that drop what a pod sends there directly.
    pub(super) route_localnet: bool,
}

impl Port {
    /// Returns `None` for a lease without an address.
    pub(super) fn of(id: NodeId, mode: Mode, key: AttachKey, lease: Lease) -> Option<Self> {
        // IPv4 sorts first.
        let named_after = lease.addresses.iter().map(IpNet::addr).min()?;
        Some(Self {
            id,
            mode,
            key,
            lease,
            named_after,
            host_name: id.veth(named_after),
        })
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.lease.addresses.iter().map(IpNet::addr)
    }

    /// Returns an address that is in none of `ranges`.
    pub(super) fn outside(&self, ranges: &[IpNet]) -> Option<IpAddr> {
        self.addresses().find(|a| !ranges::covers(ranges, *a))
    }

    /// Creates the interface, or completes what an earlier call began. Returns its MTU.
    pub(super) fn ensure(
        &self,
        host: &Netlink,
        namespace: &Namespace,
        side: &HostSide,
        mtu: u32,
        limits: Bandwidth,
    ) -> io::Result<u32> {
        let pod = &namespace.netlink;
        let far = match self.mode {
            Mode::Macvlan => macvlan::ensure(self, host, namespace, mtu)?,
            _ => {
                let (near, far) = self.ensure_veth(host, namespace, side, mtu)?;
                if limits.ingress.or(limits.egress).is_some() {
                    bandwidth::set(host, &near, limits.ingress, limits.egress)?;
                }
                far
            }
        };
        pod.set_up(LOOPBACK_INDEX)?;
        if self.mode.shares_link() {
            self.set_neighbours(host, &host.existing_link(&self.id.device())?)?;
        }
        // A link transmits once the kernel has handled its carrier event. Reading it does that now.
        pod.link(&far.name)?;
        for address in &self.lease.addresses {
            pod.add_address(far.index, *address)?;
            // Otherwise there is no route to the rest of the range: it is reached through the node.
            if self.mode == Mode::Bridge && address.addr().is_ipv4() {
                pod.add_route(&Route::on_link(address.trunc(), far.index))?;
            }
        }
        for gateway in &self.lease.gateways {
            pod.set_neighbour(far.index, *gateway, self.gateway_mac())?;
            pod.add_route(&Route::on_link((*gateway).into(), far.index))?;
        }
        for route in &self.lease.routes {
            pod.add_route(&Route {
                gateway: route.gateway,
                ..Route::on_link(route.destination, far.index)
            })?;
        }
        Ok(far.mtu)
    }

    /// Sets permanent neighbour entries for the pod on `link`, which no other pod can replace.
    pub(super) fn set_neighbours(&self, host: &Netlink, link: &Link) -> io::Result<()> {
        let mac = self.pod_end().mac;
        (self.addresses()).try_for_each(|address| host.set_neighbour(link.index, address, mac))
    }

    /// Returns what is wrong with the interface, if anything.
    pub(super) fn fault(&self, host: &Netlink, path: &Path) -> io::Result<Option<String>> {
        let namespace = match Namespace::open(path) {
            Ok(namespace) => namespace,
            Err(e) if Namespace::is_gone(&e) => return Ok(Some(e.to_string())),
            Err(e) => return Err(e),
        };
        let pod = &namespace.netlink;
        let device = || host.link(&self.id.device());
        let (name, ends) = match self.mode {
            Mode::Macvlan => (
                format!("the macvlan {}", self.key.interface),
                (device()?.zip(macvlan::find(self, pod)?)).filter(|(a, b)| a.peer == b.peer),
            ),
            _ => (
                format!("the veth {}", self.host_name),
                self.ends(host, pod)?,
            ),
        };
        let Some((near, far)) = ends else {
            return Ok(Some(format!("{name} is gone")));
        };
        if !near.up || !far.up {
            return Ok(Some(format!("{name} is down")));
        }
        let way = match self.mode {
            Mode::Bridge => near.master,
            _ => Some(near.index),
        };
        let present = pod.addresses()?;
        for address in &self.lease.addresses {
            if !present.contains(&(far.index, *address)) {
                return Ok(Some(format!("{} has lost the address {address}", far.name)));
            }
            let address = address.addr();
            if (host.route_to(address)?).is_none_or(|route| Some(route.link) != way) {
                return Ok(Some(format!("the node has lost its route to {address}")));
            }
        }
        Ok(None)
    }

    /// Deletes the node's side of the port. A macvlan is not in the node's namespace.
    pub(super) fn delete(&self, host: &Netlink) -> io::Result<()> {
        if self.mode.has_veths() {
            let link = host.link(&self.host_name)?;
            link.map_or(Ok(()), |link| host.delete_link(&link))?;
            bandwidth::clear(host, &self.host_name)?;
        }
        if self.mode.shares_link()
            && let Some(device) = host.link(&self.id.device())?
        {
            (self.addresses()).try_for_each(|a| host.delete_neighbour(device.index, a))?;
        }
        Ok(())
    }

    pub(super) fn attachment(&self, mtu: u32, path: &Path) -> Attachment {
        let (near, far) = (self.host_end(), self.pod_end());
        let mut attachment = Attachment::new(self.key.clone(), self.lease.addresses.clone())
            .with_mtu(mtu)
            .with_gateways(self.lease.gateways.clone())
            .with_routes(self.lease.routes.clone())
            .with_notes(path.to_string_lossy());
        if self.mode.has_veths() {
            let near = Interface::on_host(near.name).with_mac(near.mac);
            attachment = attachment.with_interface(near);
        }
        attachment.with_interface(Interface::in_sandbox(far.name).with_mac(far.mac))
    }

    pub(super) fn host_end(&self) -> LinkName<'_> {
        LinkName {
            name: &self.host_name,
            mac: self.veth_mac(0x59),
        }
    }

    pub(super) fn pod_end(&self) -> LinkName<'_> {
        LinkName {
            name: &self.key.interface,
            mac: match self.mode {
                Mode::Macvlan => macvlan::mac(self.id, self.named_after),
                _ => self.veth_mac(0x58),
            },
        }
    }

    fn gateway_mac(&self) -> [u8; 6] {
        if self.mode.shares_link() {
            self.id.device_mac()
        } else {
            self.host_end().mac
        }
    }

    /// Returns a locally administered MAC address whose last four bytes derive from the pod's IP
    /// address.
    fn veth_mac(&self, end: u8) -> [u8; 6] {
        let [a, b, c, d] = crate::node_id::fold(self.named_after).to_be_bytes();
        [0x0a, end, a, b, c, d]
    }
}
