//! Announces the addresses of load balancers and servers with ARP and NDP.

mod floating;
mod frames;
mod responder;
#[cfg(test)]
mod tests;

pub use floating::FloatingAddress;

use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{Announcer, Error, ErrorKind, IpFamily, Result};
use nix::{
    ifaddrs::getifaddrs,
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, SockaddrStorage},
};
use responder::Responder;
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    sync::{PoisonError, RwLock},
};
use tokio::sync::Mutex;

/// An [`Announcer`] that answers ARP requests and neighbor solicitations from this process.
///
/// An address is announced on the Ethernet interfaces that have a subnet containing it, or else on
/// those that have an address of the node.
///
/// # Guarantees
/// - No interface is changed, and the address never becomes one of the machine's own: programs that
///   listen on a wildcard address are not reachable through it.
/// - A new address is broadcast unsolicited by three calls of [`announce`](Announcer::announce) in
///   a row, so that neighbors forget the previous node.
/// - Without an address to announce, no socket is open.
///
/// # Assumptions
/// `CAP_NET_RAW`. It acts in the network namespace of the calling thread.
///
/// # Caveats
/// Nothing answers while the process is down.
#[derive(Debug)]
pub struct LinkAnnouncer {
    env: Env,
    node_addresses: RwLock<BTreeSet<IpAddr>>,
    /// Keyed by the interface's index and MAC address, so that a changed one gets a new responder.
    responders: Mutex<BTreeMap<(LinkAddrKey, IpFamily), Responder>>,
}

type LinkAddrKey = (u32, frames::Mac);

impl LinkAnnouncer {
    /// Creates an announcer for the node that has `node_addresses`. It announces nothing yet.
    pub fn new(env: &Env, node_addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self {
            env: env.clone(),
            node_addresses: RwLock::new(node_addresses.into_iter().collect()),
            responders: Mutex::default(),
        }
    }

    /// Replaces the node's addresses, from the next call on.
    pub fn set_node_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let own = self.node_addresses.write();
        *own.unwrap_or_else(PoisonError::into_inner) = addresses.into_iter().collect();
    }

    /// Makes the next call of `announce` broadcast each address once more.
    async fn repeat(&self) {
        self.responders
            .lock()
            .await
            .values()
            .for_each(Responder::repeat);
    }

    fn is_node_link(&self, link: &Link) -> bool {
        let own = self.node_addresses.read();
        let own = own.unwrap_or_else(PoisonError::into_inner);
        let mut subnets = link.subnets.iter();
        subnets.any(|subnet| own.contains(&subnet.addr()))
    }

    fn links_for<'a>(&self, links: &'a [Link], address: IpAddr) -> Vec<&'a Link> {
        let contains = |link: &&Link| link.subnets.iter().any(|net| net.contains(&address));
        match Vec::from_iter(links.iter().filter(contains)) {
            on_link if !on_link.is_empty() => on_link,
            _ => links.iter().filter(|l| self.is_node_link(l)).collect(),
        }
    }
}

#[async_trait]
impl Announcer for LinkAnnouncer {
    async fn subnets(&self) -> Result<Vec<IpNet>> {
        let own = links()?.into_iter().filter(|link| self.is_node_link(link));
        Ok(own.flat_map(|l| l.subnets).map(|net| net.trunc()).collect())
    }

    async fn announce(&self, addresses: &BTreeSet<IpAddr>) -> Result<()> {
        let mut responders = self.responders.lock().await;
        if addresses.is_empty() {
            responders.clear();
            return Ok(());
        }
        let (links, mut result) = (links()?, Ok(()));
        let mut wanted = BTreeMap::<_, (&Link, BTreeSet<IpAddr>)>::new();
        for address in addresses {
            let chosen = self.links_for(&links, *address);
            if chosen.is_empty() {
                let why = "no Ethernet interface that is up has its subnet or the node's address";
                let kind = ErrorKind::NotReady(why.into());
                result = Err(Error::new(kind, "announce", address.to_string()));
            }
            for link in chosen {
                let entry = wanted.entry(((link.index, link.mac), IpFamily::of(*address)));
                let (_, on_link) = entry.or_insert_with(|| (link, BTreeSet::new()));
                on_link.insert(*address);
            }
        }
        responders.retain(|key, _| wanted.contains_key(key));
        for (key, (link, on_link)) in wanted {
            let responder = match responders.entry(key) {
                Entry::Occupied(open) => Ok(open.into_mut()),
                Entry::Vacant(free) => {
                    Responder::open(&self.env, link, key.1).map(|new| free.insert(new))
                }
            };
            if let Err(error) = responder.and_then(|responder| responder.set(on_link)) {
                let subject = format!("addresses on {}", link.name);
                result = Err(Error::io("announce", subject, error));
            }
        }
        result
    }
}

/// An Ethernet interface that is up.
#[derive(Debug)]
struct Link {
    name: String,
    index: u32,
    mac: frames::Mac,
    has_carrier: bool,
    /// The address that binds a packet socket to it.
    socket_address: LinkAddr,
    /// Its addresses with their prefix lengths.
    subnets: Vec<IpNet>,
}

fn links() -> Result<Vec<Link>> {
    const ARPHRD_ETHER: u16 = 1;
    let all = getifaddrs().map_err(|errno| Error::io("list", "interfaces", errno.into()))?;
    let mut links = vec![];
    let mut subnets = BTreeMap::<String, Vec<IpNet>>::new();
    for entry in all.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP)) {
        // An IPv4 address may have a label such as `eth0:1`.
        let name = entry.interface_name.split(':').next().unwrap_or_default();
        let address = entry.address.as_ref();
        if let Some(link) = address.and_then(SockaddrStorage::as_link_addr)
            && link.hatype() == ARPHRD_ETHER
            && let Some(mac) = link.addr()
        {
            links.push(Link {
                name: name.to_owned(),
                index: link.ifindex() as u32,
                mac,
                has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
                socket_address: *link,
                subnets: vec![],
            });
        } else if let Some(address) = address.and_then(ip)
            && let Some(mask) = entry.netmask.as_ref().and_then(ip)
            && let Ok(subnet) = IpNet::with_netmask(address, mask)
        {
            subnets.entry(name.to_owned()).or_default().push(subnet);
        }
    }
    for link in &mut links {
        link.subnets = subnets.remove(&link.name).unwrap_or_default();
    }
    Ok(links)
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
}
