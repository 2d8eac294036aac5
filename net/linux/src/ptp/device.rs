//! The node's own device: a bridge without ports that holds the gateway address and the routes to
//! the service ranges.
//!
//! Its alias records the cluster and the sysctls from before forwarding was enabled. The record
//! thereby has the lifetime and the scope of the sysctls themselves: it survives `kill -9`, ends
//! with the network namespace, and other nodes in the namespace can read it.

use super::sysctl::{self, BeforeForwarding};
use crate::{
    NodeId,
    netlink::{Link, Netlink, Route, during},
};
use ipnet::{IpNet, Ipv4Net};
use luthier_env::Env;
use luthier_net::{Error, ErrorKind};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

pub(super) const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";
const ETHERNET_MTU_BYTES: u32 = 1500;
const MAX_ALIAS_BYTES: usize = 254;
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The wanted state of the device.
#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) id: NodeId,
    pub(super) cluster: u32,
    pub(super) mtu: u32,
    /// The gateway address, with the prefix length of the node's pod range.
    pub(super) gateway: Option<Ipv4Net>,
    /// The service ranges, and the DNS address if it lies outside them.
    pub(super) services: Vec<IpNet>,
    /// Whether service addresses are delivered to sockets of the node rather than translated.
    pub(super) local_services: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Alias {
    cluster: u32,
    /// `None`: forwarding was on before any node came.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restore: Option<BeforeForwarding>,
}

/// Excludes the other nodes of this network namespace while devices and sysctls change.
///
/// Any process in the namespace can hold this lock, so after a timeout the caller goes on without.
pub(super) async fn lock_namespace(env: &Env) -> luthier_net::Result<Option<Flock<File>>> {
    let mut file = File::open(OWN_NAMESPACE).map_err(|e| Error::io("open", OWN_NAMESPACE, e))?;
    let deadline = env.now() + LOCK_TIMEOUT;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(Some(lock)),
            Err((_, errno)) if env.now() >= deadline => {
                tracing::warn!("changing the network without the lock on its namespace: {errno}");
                return Ok(None);
            }
            Err((same, _)) => file = same,
        }
        env.sleep(LOCK_POLL_INTERVAL).await;
    }
}

impl Device {
    /// Gives up the gateway of an earlier range, which another node here may be waiting for.
    pub(super) fn delete_stale_addresses(&self, netlink: &Netlink) -> io::Result<()> {
        let Some(device) = netlink.link(&self.id.device())? else {
            return Ok(());
        };
        for (index, address) in netlink.addresses()? {
            if index == device.index && Some(address) != self.gateway.map(IpNet::V4) {
                netlink.delete_address(index, address)?;
            }
        }
        Ok(())
    }

    /// Returns the reason why the ranges cannot be used in this namespace, if there is one.
    pub(super) fn conflict(&self, netlink: &Netlink) -> io::Result<Option<ErrorKind>> {
        let links = netlink.links()?;
        let foreign = |index| {
            let mut others = links.iter().filter(|link| link.name != self.id.device());
            others.find(|link| link.index == index)
        };
        for route in netlink.own_routes()? {
            let overlaps =
                |r: &&IpNet| r.contains(&route.destination) || route.destination.contains(*r);
            if let Some(link) = foreign(route.link)
                && alias(link).is_some_and(|alias| alias.cluster != self.cluster)
                && let Some(range) = self.services.iter().find(overlaps)
            {
                let name = &link.name;
                let what = format!("{} (by another cluster's {name})", describe(range));
                return Ok(Some(ErrorKind::Taken(what)));
            }
        }
        for (index, address) in netlink.addresses()? {
            if let Some(range) = self.gateway.map(|gateway| IpNet::V4(gateway.trunc()))
                && range.contains(&address.addr())
                && let Some(link) = foreign(index)
            {
                let what = format!("the pod range {range} (by {address} on {})", link.name);
                return Ok(Some(ErrorKind::Taken(what)));
            }
            // Loopback has every address of its networks. A /32 has no network to hide, and
            // programs such as a node-local DNS cache hold service addresses that way.
            let covers = |range: &&IpNet, link: &Link| {
                let inside =
                    range.contains(&address.addr()) || (link.loopback && address.contains(*range));
                inside && address.prefix_len() < address.max_prefix_len()
            };
            if let Some(link) = foreign(index)
                && let Some(range) = self.services.iter().find(|range| covers(range, link))
            {
                let what = format!("{} (by {address} on {})", describe(range), link.name);
                return Ok(Some(ErrorKind::Taken(what)));
            }
        }
        if let Some(router) = default_route(netlink)?.and_then(|route| route.gateway)
            && let Some(range) = self.services.iter().find(|range| range.contains(&router))
        {
            let what = format!("{} (by the default gateway {router})", describe(range));
            return Ok(Some(ErrorKind::Taken(what)));
        }
        Ok(None)
    }

    /// Creates or repairs the device and enables forwarding. `record` keeps a copy of the sysctl
    /// record in case someone deletes the device.
    pub(super) fn ensure(
        &self,
        netlink: &Netlink,
        record: &mut Option<BeforeForwarding>,
    ) -> io::Result<()> {
        let name = self.id.device();
        let links = netlink.links()?;
        if !links.iter().any(|link| link.name == name) {
            netlink.add_bridge(&name, self.mtu)?;
        }
        let device = netlink.existing_link(&name)?;

        let forwarding = sysctl::is_forwarding()?;
        let recorded = links.iter().find_map(|link| alias(link)?.restore);
        *record = recorded.or(record.take());
        if record.is_none() && !forwarding {
            *record = Some(BeforeForwarding::read(&links)?);
        }
        let wanted = Alias {
            cluster: self.cluster,
            restore: record.clone(),
        };
        set_alias(netlink, &device, &wanted)?;
        if !forwarding {
            sysctl::enable_forwarding()?;
        }
        if !device.up {
            sysctl::disable_ipv6(&name)?;
            netlink.set_up(device.index)?;
        }

        let gateway = self.gateway.map(IpNet::V4);
        if let Some(gateway) = gateway {
            netlink.add_address(device.index, gateway)?;
        }

        let mut wanted = BTreeSet::from_iter(self.services.iter().map(|range| Route {
            local: self.local_services,
            // Without it, a local route makes the service address the client's address too.
            source: gateway.map(|g| g.addr()).filter(|_| self.local_services),
            ..Route::on_link(range.trunc(), device.index)
        }));
        // Packets for an address that no pod has end here, instead of leaving by the default route.
        wanted.extend(gateway.map(|gateway| Route::on_link(gateway.trunc(), device.index)));
        let mut present = BTreeSet::from_iter(netlink.own_routes()?);
        present.retain(|route| route.link == device.index);
        let mut stale = present.difference(&wanted);
        stale.try_for_each(|route| netlink.delete_route(route))?;
        let mut missing = wanted.difference(&present);
        missing.try_for_each(|route| netlink.add_route(route))
    }
}

/// Deletes the device. The last node in the namespace restores the sysctls; any other passes the
/// record on to those that stay.
pub(super) fn remove(
    netlink: &Netlink,
    id: NodeId,
    record: Option<BeforeForwarding>,
) -> io::Result<()> {
    let links = netlink.links()?;
    let device = links.iter().find(|link| link.name == id.device());
    if let Some(record) = device.and_then(alias).and_then(|a| a.restore).or(record) {
        let others = links.iter().filter(|link| link.name != id.device());
        let others = Vec::from_iter(others.filter_map(|link| Some((link, alias(link)?))));
        if others.is_empty() {
            record.restore(&links)?;
        }
        for (link, mut alias) in others {
            alias.restore.get_or_insert_with(|| record.clone());
            set_alias(netlink, link, &alias)?;
        }
    }
    device.map_or(Ok(()), |device| netlink.delete_link(device))
}

/// Returns the MTU of the link that holds `address`, else that of the default route's link, else
/// Ethernet's MTU. Loopback does not count.
pub(super) fn link_mtu(netlink: &Netlink, address: IpAddr) -> io::Result<u32> {
    let addresses = netlink.addresses()?;
    let holder = addresses.iter().find(|(_, a)| a.addr() == address);
    let default = default_route(netlink)?;
    let candidates = [holder.map(|(index, _)| *index), default.map(|r| r.link)];
    let links = netlink.links()?;
    let link = |index| links.iter().find(|l| l.index == index && !l.loopback);
    let found = candidates.into_iter().flatten().find_map(link);
    Ok(found.map_or(ETHERNET_MTU_BYTES, |link| link.mtu))
}

fn default_route(netlink: &Netlink) -> io::Result<Option<Route>> {
    // An address for documentation, which only a default route covers. Nothing is sent.
    netlink.route_to(Ipv4Addr::new(203, 0, 113, 1).into())
}

/// Names an element of [`Device::services`].
fn describe(range: &IpNet) -> String {
    match range.prefix_len() == range.max_prefix_len() {
        true => format!("the DNS address {}", range.addr()),
        false => format!("the service range {range}"),
    }
}

fn alias(link: &Link) -> Option<Alias> {
    NodeId::of_device(&link.name)?;
    serde_json::from_str(&link.alias).ok()
}

fn set_alias(netlink: &Netlink, device: &Link, alias: &Alias) -> io::Result<()> {
    let text = serde_json::to_string(alias)?;
    if text.len() > MAX_ALIAS_BYTES {
        let why = "too many interfaces forward already; set net.ipv4.ip_forward=1 yourself";
        return Err(during("record the sysctls")(io::Error::other(why)));
    }
    if text == device.alias {
        return Ok(());
    }
    netlink.set_alias(device.index, &text)
}
