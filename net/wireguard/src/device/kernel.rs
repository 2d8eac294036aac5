//! The kernel's WireGuard, through generic netlink.
//!
//! The numbers are those of `linux/wireguard.h` and `linux/genetlink.h`.

use super::{Device, PeerConfig, PeerState};
use crate::{
    key::{KeyPair, PublicKey},
    link, udp,
};
use ipnet::IpNet;
use luthier_env::{Env, MonotonicTime};
use luthier_net_linux::{
    netlink::{Netlink, during, is, link_message},
    nfnetlink::{Messages, Socket, address, attributes, find},
};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage as Request,
    link::{InfoKind, LinkAttribute, LinkInfo},
};
use nix::errno::Errno;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime},
};

const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFNAME: u16 = 2;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_LAST_HANDSHAKE_TIME: u16 = 6;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGPEER_F_UPDATE_ONLY: u32 = 4;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;
/// The type of an element of a list.
const ELEMENT: u16 = 0;

const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// Removing a peer waits for an RCU grace period, with the lock of all interfaces held.
const MAX_RESTARTS_PER_SECOND: u32 = 20;

#[derive(Debug)]
pub(super) struct Kernel {
    env: Env,
    socket: Socket,
    family: u16,
    name: String,
    port: u16,
    /// The start of the second in which `restarts` were counted.
    counted_since: MonotonicTime,
    restarts: u32,
}

pub(super) fn is_available() -> io::Result<bool> {
    Ok(family(&mut Socket::open_generic()?)?.is_some())
}

fn family(socket: &mut Socket) -> io::Result<Option<u16>> {
    let mut request = Messages::default();
    request.message(GENL_ID_CTRL, NLM_F_ACK, CTRL_CMD_GETFAMILY, 0, |m| {
        m.string(CTRL_ATTR_FAMILY_NAME, "wireguard");
    });
    let mut id = None;
    let result = socket.request(&request, |response| {
        id = find(response, &[CTRL_ATTR_FAMILY_ID]).and_then(short);
    });
    match result {
        Err(e) if is(&e, Errno::ENOENT) => Ok(None),
        result => result
            .map(|()| id)
            .map_err(during("look for the kernel's WireGuard")),
    }
}

impl Kernel {
    pub(super) fn open(
        env: &Env,
        netlink: &Netlink,
        name: &str,
        port: u16,
        key: &KeyPair,
    ) -> io::Result<Self> {
        let mut socket = Socket::open_generic()?;
        let family = family(&mut socket)?.ok_or_else(|| {
            let why = "the kernel has no WireGuard; run `modprobe wireguard`";
            io::Error::new(io::ErrorKind::Unsupported, why)
        })?;
        let mut device = Self {
            env: env.clone(),
            socket,
            family,
            name: name.into(),
            port,
            counted_since: env.now(),
            restarts: 0,
        };

        // The second error is that of an interface of another type.
        let missing = [Errno::ENODEV, Errno::EOPNOTSUPP];
        if device
            .set(|_| {})
            .is_err_and(|e| missing.iter().any(|errno| is(&e, *errno)))
        {
            link::delete(netlink, name)?;
            let attributes = vec![
                LinkAttribute::IfName(name.into()),
                LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]),
            ];
            let request = Request::NewLink(link_message(0, attributes));
            let created = netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
            created.map_err(during(format!("create {name}")))?;
        }
        device.set_key(key)?;
        Ok(device)
    }

    fn set(&mut self, body: impl FnOnce(&mut Messages)) -> io::Result<()> {
        let mut request = Messages::default();
        request.message(self.family, NLM_F_ACK, WG_CMD_SET_DEVICE, 0, |m| {
            m.string(WGDEVICE_A_IFNAME, &self.name);
            body(m);
        });
        self.socket.request(&request, |_| {})
    }

    fn set_peers(&mut self, peers: impl FnOnce(&mut Messages)) -> io::Result<()> {
        let set = self.set(|m| m.nested(WGDEVICE_A_PEERS, peers));
        set.map_err(|e| during(format!("change a peer of {}", self.name))(e))
    }

    fn may_restart(&mut self) -> bool {
        let now = self.env.now();
        if now - self.counted_since >= Duration::from_secs(1) {
            self.counted_since = now;
            self.restarts = 0;
        }
        self.restarts += 1;
        self.restarts <= MAX_RESTARTS_PER_SECOND
    }
}

impl Device for Kernel {
    fn set_key(&mut self, key: &KeyPair) -> io::Result<()> {
        let port = self.port;
        let set = self.set(|m| {
            m.attribute(WGDEVICE_A_PRIVATE_KEY, key.private.as_bytes());
            m.attribute(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes());
        });
        set.map_err(|e| match e.kind() {
            io::ErrorKind::AddrInUse => udp::port_error(port, e),
            _ => during(format!("set the key of {}", self.name))(e),
        })
    }

    fn set_peer(
        &mut self,
        key: PublicKey,
        config: &PeerConfig,
        endpoint: Option<SocketAddr>,
    ) -> io::Result<()> {
        let flags = WGPEER_F_REPLACE_ALLOWEDIPS;
        self.set_peers(|m| write_peer(m, key, flags, Some(config), endpoint))
    }

    fn remove_peer(&mut self, key: PublicKey) -> io::Result<()> {
        self.set_peers(|m| write_peer(m, key, WGPEER_F_REMOVE_ME, None, None))
    }

    fn connect(
        &mut self,
        key: PublicKey,
        config: &PeerConfig,
        endpoint: SocketAddr,
        is_urgent: bool,
    ) -> io::Result<()> {
        let endpoint = Some(endpoint);
        if !(is_urgent && self.may_restart()) {
            return self.set_peers(|m| write_peer(m, key, WGPEER_F_UPDATE_ONLY, None, endpoint));
        }

        // No request starts a handshake, but a new peer does so with its first packet.
        self.set_peers(|m| {
            write_peer(m, key, WGPEER_F_REMOVE_ME, None, None);
            write_peer(m, key, 0, Some(config), endpoint);
        })
    }

    fn peers(&mut self) -> io::Result<BTreeMap<PublicKey, PeerState>> {
        let mut request = Messages::default();
        request.message(self.family, NLM_F_DUMP, WG_CMD_GET_DEVICE, 0, |m| {
            m.string(WGDEVICE_A_IFNAME, &self.name);
        });
        let mut peers = BTreeMap::new();
        let dumped = self
            .socket
            .request(&request, |device| read_peers(device, &mut peers));
        dumped.map_err(during(format!("list the peers of {}", self.name)))?;
        Ok(peers)
    }
}

fn write_peer(
    list: &mut Messages,
    key: PublicKey,
    flags: u32,
    config: Option<&PeerConfig>,
    endpoint: Option<SocketAddr>,
) {
    list.nested(ELEMENT, |m| {
        m.attribute(WGPEER_A_PUBLIC_KEY, &key.0);
        m.attribute(WGPEER_A_FLAGS, &flags.to_ne_bytes());
        if let Some(endpoint) = endpoint {
            m.attribute(WGPEER_A_ENDPOINT, &encode_endpoint(endpoint));
        }
        if let Some(config) = config {
            let seconds = config.keepalive_seconds.to_ne_bytes();
            m.attribute(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &seconds);
            m.nested(WGPEER_A_ALLOWEDIPS, |m| {
                for range in &config.allowed {
                    m.nested(ELEMENT, |m| write_range(m, *range));
                }
            });
        }
    });
}

fn write_range(m: &mut Messages, range: IpNet) {
    let (family, octets) = match range.network() {
        IpAddr::V4(ip) => (AF_INET, ip.octets().to_vec()),
        IpAddr::V6(ip) => (AF_INET6, ip.octets().to_vec()),
    };
    m.attribute(WGALLOWEDIP_A_FAMILY, &family.to_ne_bytes());
    m.attribute(WGALLOWEDIP_A_IPADDR, &octets);
    m.attribute(WGALLOWEDIP_A_CIDR_MASK, &[range.prefix_len()]);
}

/// Adds the peers in one message of a dump. A peer's ranges may go on in the next.
fn read_peers(device: &[u8], peers: &mut BTreeMap<PublicKey, PeerState>) {
    let list = find(device, &[WGDEVICE_A_PEERS]).unwrap_or_default();
    for (_, peer) in attributes(list) {
        let Some(key) = find(peer, &[WGPEER_A_PUBLIC_KEY]).and_then(<[u8]>::first_chunk) else {
            continue;
        };
        let state = peers.entry(PublicKey(*key)).or_default();
        for (kind, value) in attributes(peer) {
            match kind {
                WGPEER_A_ENDPOINT => state.endpoint = decode_endpoint(value),
                WGPEER_A_LAST_HANDSHAKE_TIME => state.last_handshake = decode_time(value),
                WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL => {
                    state.config.keepalive_seconds = short(value).unwrap_or(0);
                }
                WGPEER_A_ALLOWEDIPS => {
                    let ranges = attributes(value).filter_map(|(_, range)| decode_range(range));
                    state.config.allowed.extend(ranges);
                }
                _ => {}
            }
        }
    }
}

/// Encodes `struct sockaddr_in` or `struct sockaddr_in6`.
fn encode_endpoint(endpoint: SocketAddr) -> Vec<u8> {
    let port = endpoint.port().to_be_bytes();
    match endpoint.ip() {
        IpAddr::V4(ip) => [&AF_INET.to_ne_bytes()[..], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => [
            &AF_INET6.to_ne_bytes()[..],
            &port,
            &[0; 4],
            &ip.octets(),
            &[0; 4],
        ]
        .concat(),
    }
}

fn decode_endpoint(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*bytes.get(2..)?.first_chunk()?);
    let ip = match short(bytes)? {
        AF_INET => bytes.get(4..8)?,
        AF_INET6 => bytes.get(8..24)?,
        _ => return None,
    };
    Some(SocketAddr::new(address(ip)?, port))
}

fn decode_range(range: &[u8]) -> Option<IpNet> {
    let network = address(find(range, &[WGALLOWEDIP_A_IPADDR])?)?;
    IpNet::new(network, *find(range, &[WGALLOWEDIP_A_CIDR_MASK])?.first()?).ok()
}

/// Decodes the seconds of `struct __kernel_timespec`, which are 0 before the first handshake.
fn decode_time(bytes: &[u8]) -> Option<SystemTime> {
    let seconds = u64::from_ne_bytes(*bytes.first_chunk()?);
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
    time.filter(|_| seconds != 0)
}

fn short(bytes: &[u8]) -> Option<u16> {
    bytes.first_chunk().copied().map(u16::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_that_a_dump_splits_is_read_whole() {
        let key = PublicKey([7; 32]);
        let config = |range: &str| PeerConfig {
            allowed: [range.parse().unwrap()].into(),
            keepalive_seconds: 10,
        };
        for endpoint in ["192.0.2.1:51820", "[2001:db8::1]:7"] {
            let endpoint = endpoint.parse().ok();
            let mut peers = BTreeMap::new();
            for (range, endpoint) in [("10.42.1.0/24", endpoint), ("fd42:1::/64", None)] {
                let mut device = Messages::default();
                device.nested(WGDEVICE_A_PEERS, |m| {
                    write_peer(m, key, 0, Some(&config(range)), endpoint);
                });
                read_peers(device.bytes(), &mut peers);
            }

            let mut expected = config("10.42.1.0/24");
            expected.allowed.extend(config("fd42:1::/64").allowed);
            assert_eq!(peers[&key].config, expected);
            assert_eq!(peers[&key].endpoint, endpoint);
        }
    }

    #[test]
    fn endpoints_have_the_sizes_that_the_kernel_requires() {
        let sizes = ["192.0.2.1:1", "[2001:db8::1]:1"].map(|e| encode_endpoint(e.parse().unwrap()));
        let expected = [
            size_of::<nix::libc::sockaddr_in>(),
            size_of::<nix::libc::sockaddr_in6>(),
        ];
        assert_eq!(sizes.map(|bytes| bytes.len()), expected);
    }
}
