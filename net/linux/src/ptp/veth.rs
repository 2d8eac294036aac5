//! The veth pair of one pod, with its addresses, routes and neighbour entries.

use super::{device::OWN_NAMESPACE, sysctl};
use crate::{
    NodeId,
    netlink::{Link, Netlink, Route, VethEnd, during},
};
use ipnet::{IpNet, Ipv4Net};
use luthier_net::{AttachKey, Attachment, Interface, Lease};
use std::{
    fs::{self, File},
    io,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::MetadataExt,
    path::Path,
};

/// Loopback has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// A sandbox's network namespace, opened.
#[derive(Debug)]
pub(super) struct Namespace {
    file: File,
    netlink: Netlink,
}

impl Namespace {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let opening = || during(format!("open the network namespace {}", path.display()));
        let file = File::open(path).map_err(opening())?;
        let (theirs, ours) = (file.metadata()?, fs::metadata(OWN_NAMESPACE)?);
        if (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()) {
            return Err(opening()(io::Error::other("it is the node's own")));
        }
        let netlink = Netlink::open_in(&file).map_err(opening())?;
        Ok(Self { file, netlink })
    }
}

/// The pair that a lease stands for. All of it follows from the lease, so nothing else is stored.
#[derive(Clone, Debug)]
pub(super) struct Veth {
    key: AttachKey,
    lease: Lease,
    pub(super) address: Ipv4Net,
    pub(super) host_name: String,
}

/// The node's side of all pairs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct HostSide {
    /// The source address of the node's own packets to pods.
    pub(super) gateway: Ipv4Addr,
    /// Whether packets may be translated from and to loopback addresses. Only with the rules
    /// that drop what a pod sends there directly.
    pub(super) route_localnet: bool,
}

impl Veth {
    /// Returns `None` for a lease without an IPv4 address.
    pub(super) fn of(id: NodeId, key: AttachKey, lease: Lease) -> Option<Self> {
        let address = lease.addresses.iter().find_map(|address| match address {
            IpNet::V4(address) => Some(*address),
            IpNet::V6(_) => None,
        })?;
        Some(Self {
            key,
            lease,
            address,
            host_name: id.veth(address.addr()),
        })
    }

    /// Creates the pair, or completes what an earlier call began. Returns its MTU.
    pub(super) fn ensure(
        &self,
        host: &Netlink,
        namespace: &Namespace,
        side: HostSide,
        mtu: u32,
    ) -> io::Result<u32> {
        let pod = &namespace.netlink;
        let (near, far) = match self.ends(host, pod)? {
            Some(ends) => ends,
            None => {
                self.delete(host)?;
                let (near, far) = (self.host_end(), self.pod_end());
                host.add_veth(near, far, &namespace.file, mtu)?;
                (host.existing_link(near.name)?, pod.existing_link(far.name)?)
            }
        };
        pod.set_up(LOOPBACK_INDEX)?;
        pod.set_up(far.index)?;
        self.configure_host_end(host, &near, side)?;
        // The end that came up first transmits once the kernel has handled its carrier event.
        // Reading the link does that now.
        pod.link(&far.name)?;
        // No route to the rest of the range: other pods are reached through the node too.
        pod.add_address(far.index, self.address.into())?;
        for gateway in &self.lease.gateways {
            pod.set_neighbour(far.index, *gateway, self.host_end().mac)?;
            pod.add_route(&Route::on_link((*gateway).into(), far.index))?;
        }
        for route in &self.lease.routes {
            pod.add_route(&Route {
                gateway: route.gateway,
                ..Route::on_link(route.destination, far.index)
            })?;
        }
        Ok(near.mtu)
    }

    pub(super) fn configure_host_end(
        &self,
        host: &Netlink,
        link: &Link,
        side: HostSide,
    ) -> io::Result<()> {
        sysctl::disable_ipv6(&link.name)?;
        for (name, value) in [
            ("rp_filter", 1),
            ("forwarding", 1),
            ("accept_redirects", 0),
            ("route_localnet", side.route_localnet.into()),
        ] {
            sysctl::write(&format!("ipv4/conf/{}/{name}", link.name), value)?;
        }
        host.set_up(link.index)?;
        host.set_neighbour(link.index, self.address.addr().into(), self.pod_end().mac)?;
        host.add_route(&self.host_route(link, side))
    }

    pub(super) fn host_route(&self, link: &Link, side: HostSide) -> Route {
        Route {
            source: Some(side.gateway.into()),
            ..Route::on_link(IpAddr::from(self.address.addr()).into(), link.index)
        }
    }

    /// Returns what is wrong with the pair, if anything.
    pub(super) fn fault(&self, host: &Netlink, path: &Path) -> io::Result<Option<String>> {
        let namespace = match Namespace::open(path) {
            Ok(namespace) => namespace,
            // A path whose bind mount is gone is an ordinary file, which setns rejects.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::InvalidInput
                ) =>
            {
                return Ok(Some(e.to_string()));
            }
            Err(e) => return Err(e),
        };
        let (pod, address) = (&namespace.netlink, self.address);
        let Some((near, far)) = self.ends(host, pod)? else {
            return Ok(Some(format!("the veth {} is gone", self.host_name)));
        };
        let route = host.route_to(address.addr().into())?;
        Ok(if !near.up || !far.up {
            Some(format!("the veth {} is down", near.name))
        } else if !pod.addresses()?.contains(&(far.index, address.into())) {
            Some(format!("{} has lost the address {address}", far.name))
        } else if route.is_none_or(|route| route.link != near.index) {
            Some(format!("the node has lost its route to {}", address.addr()))
        } else {
            None
        })
    }

    /// Deletes both ends, with their routes.
    pub(super) fn delete(&self, host: &Netlink) -> io::Result<()> {
        let link = host.link(&self.host_name)?;
        link.map_or(Ok(()), |link| host.delete_link(&link))
    }

    pub(super) fn attachment(&self, mtu: u32, path: &Path) -> Attachment {
        let (near, far) = (self.host_end(), self.pod_end());
        Attachment::new(self.key.clone(), self.lease.addresses.clone())
            .with_mtu(mtu)
            .with_gateways(self.lease.gateways.clone())
            .with_routes(self.lease.routes.clone())
            .with_interface(Interface::on_host(near.name).with_mac(near.mac))
            .with_interface(Interface::in_sandbox(far.name).with_mac(far.mac))
            .with_notes(path.to_string_lossy())
    }

    /// Returns the host's and the pod's end, if both exist and belong together.
    fn ends(&self, host: &Netlink, pod: &Netlink) -> io::Result<Option<(Link, Link)>> {
        let Some(near) = host.link(&self.host_name)? else {
            return Ok(None);
        };
        let far = pod.link(&self.key.interface)?;
        let far = far.filter(|far| far.peer == Some(near.index) && near.peer == Some(far.index));
        Ok(far.map(|far| (near, far)))
    }

    fn host_end(&self) -> VethEnd<'_> {
        VethEnd {
            name: &self.host_name,
            mac: self.mac(0x59),
        }
    }

    fn pod_end(&self) -> VethEnd<'_> {
        VethEnd {
            name: &self.key.interface,
            mac: self.mac(0x58),
        }
    }

    /// A locally administered address that ends in the pod's IPv4 address.
    fn mac(&self, end: u8) -> [u8; 6] {
        let [a, b, c, d] = self.address.addr().octets();
        [0x0a, end, a, b, c, d]
    }
}
