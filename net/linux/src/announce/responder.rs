//! The packet socket that answers for the addresses of one family on one interface.

use super::{
    Link,
    frames::{self, Mac},
};
use crate::netlink::during;
use luthier_env::{Env, Task};
use luthier_net::IpFamily;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv6Addr},
    os::fd::AsRawFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::net::UdpSocket;

const UNSOLICITED_FRAMES: u8 = 3;
const MAX_FRAME_BYTES: usize = 1514;
const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Answers until it is dropped.
#[derive(Debug)]
pub(super) struct Responder {
    shared: Arc<Shared>,
    index: u32,
    /// The solicited-node groups, without which interfaces and switches filter solicitations. A
    /// socket each, because the kernel limits the memberships of one.
    groups: BTreeMap<Ipv6Addr, Socket>,
    task: Task<()>,
}

#[derive(Debug)]
struct Shared {
    /// A packet socket. Only `recv` and `send` are used, which are the same for all datagrams.
    socket: UdpSocket,
    mac: Mac,
    /// Each address with the number of unsolicited frames that are still to be sent.
    addresses: Mutex<BTreeMap<IpAddr, u8>>,
}

impl Responder {
    pub(super) fn open(env: &Env, link: &Link, family: IpFamily) -> io::Result<Self> {
        let ethertype = match family {
            IpFamily::V4 => frames::ETHERTYPE_ARP,
            IpFamily::V6 => frames::ETHERTYPE_IPV6,
        };
        let protocol = i32::from(ethertype.to_be()).into();
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol));
        let socket = socket.map_err(during("open a packet socket, which needs CAP_NET_RAW"))?;
        socket.attach_filter(&filter(family))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link.socket_address)?;
        let shared = Arc::new(Shared {
            socket: UdpSocket::from_std(socket.into())?,
            mac: link.mac,
            addresses: Mutex::default(),
        });
        let name = format!("announce IP{family:?} on {}", link.name);
        Ok(Self {
            task: env.spawn(name, shared.clone().serve(env.clone())),
            shared,
            index: link.index,
            groups: BTreeMap::new(),
        })
    }

    /// Replaces the addresses, and sends the unsolicited frames that are due.
    pub(super) fn set(&mut self, wanted: BTreeSet<IpAddr>) -> io::Result<()> {
        let mut result = Ok(());
        let groups = BTreeSet::from_iter(wanted.iter().filter_map(|address| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(frames::solicited_node_group(*address)),
        }));
        self.groups.retain(|group, _| groups.contains(group));
        for group in groups {
            result = result.and(self.join(group).map_err(during(format!("join {group}"))));
        }
        let mut addresses = self.shared.addresses();
        addresses.retain(|address, _| wanted.contains(address));
        for address in wanted {
            let due = addresses.entry(address).or_insert(UNSOLICITED_FRAMES);
            if *due > 0 {
                let frame = frames::unsolicited(self.shared.mac, address);
                let sent = self.shared.send(&frame).map(|_| *due -= 1);
                result = result.and(sent.map_err(during(format!("broadcast {address}"))));
            }
        }
        result
    }

    /// Makes one more unsolicited frame due for each address.
    pub(super) fn repeat(&self) {
        for due in self.shared.addresses().values_mut() {
            *due = (*due).max(1);
        }
    }

    fn join(&mut self, group: Ipv6Addr) -> io::Result<()> {
        if self.groups.contains_key(&group) {
            return Ok(());
        }
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        socket.join_multicast_v6(&group, self.index)?;
        self.groups.insert(group, socket);
        Ok(())
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.shared.addresses().clear();
        self.task.abort();
    }
}

impl Shared {
    fn addresses(&self) -> MutexGuard<'_, BTreeMap<IpAddr, u8>> {
        let addresses = self.addresses.lock();
        addresses.unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, frame: &[u8]) -> io::Result<usize> {
        SockRef::from(&self.socket).send(frame)
    }

    async fn serve(self: Arc<Self>, env: Env) {
        let mut frame = [0; MAX_FRAME_BYTES];
        loop {
            let Ok(length) = self.socket.recv(&mut frame).await else {
                // The interface went down. The socket receives again when it is back.
                env.sleep(RECEIVE_ERROR_PAUSE).await;
                continue;
            };
            let owns = |address| self.addresses().contains_key(&address);
            if let Some(response) = frames::respond(&frame[..length], self.mac, owns) {
                // The neighbor repeats a request whose response is lost.
                let _lost = self.send(&response);
            }
        }
    }
}

/// Returns a classic BPF program that keeps all other traffic in the kernel, and also frames for
/// other hosts and VLANs.
fn filter(family: IpFamily) -> Vec<SockFilter> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const PACKET_TYPE: u32 = 0xffff_f004;
    const PACKET_OTHERHOST: u32 = 3;
    const NEXT_HEADER_OFFSET: u32 = 20;
    const ICMP_TYPE_OFFSET: u32 = 54;
    let mut program = vec![];
    let mut require = |offset, equal: bool, value| {
        program.extend([
            SockFilter::new(LOAD_BYTE, 0, 0, offset),
            SockFilter::new(JUMP_IF_EQUAL, equal.into(), (!equal).into(), value),
            SockFilter::new(RETURN, 0, 0, 0),
        ]);
    };
    require(PACKET_TYPE, false, PACKET_OTHERHOST);
    if family == IpFamily::V6 {
        require(NEXT_HEADER_OFFSET, true, frames::ICMPV6.into());
        require(ICMP_TYPE_OFFSET, true, frames::SOLICITATION.into());
    }
    program.push(SockFilter::new(RETURN, 0, 0, MAX_FRAME_BYTES as u32));
    program
}
