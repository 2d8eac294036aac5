//! Reading the machine's addresses and the routes that use them. No packet is sent.

use ipnet::IpNet;
use luthier_env::Env;
use nix::{
    errno::Errno,
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::SockaddrStorage,
};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// A DHCP client removes an address, adds the next and then its route. A survey that differs from
/// the last is repeated after this long, so that the steps in between are not acted on.
const SETTLE_DELAY: Duration = Duration::from_millis(300);
const MAX_SETTLE_ROUNDS: usize = 5;

/// Addresses for documentation, which only a default route covers.
const BEYOND_THE_GATEWAY: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1)),
];

/// A function that returns the source address of the route to a destination.
type RouteLookup = fn(IpAddr) -> io::Result<IpAddr>;

/// The machine's network at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The addresses on links that are up, other than loopback and link-local ones.
    pub(super) addresses: Vec<LinkAddress>,
    /// The source addresses of the default routes, and then of the routes to the destinations.
    pub(super) sources: Vec<IpAddr>,
}

/// An address of the machine, and the link that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LinkAddress {
    pub(super) ip: IpAddr,
    pub(super) link: String,
    pub(super) has_carrier: bool,
    /// Whether the link is shared with other machines, unlike loopback and the tunnel of a VPN.
    pub(super) is_lan: bool,
    /// Whether it has a network around it, unlike the floating /32 of keepalived or kube-vip.
    pub(super) has_subnet: bool,
}

impl Survey {
    /// Reads the addresses, and the routes to the Internet and to `destinations`. Blocks briefly.
    pub fn take(destinations: &[IpAddr]) -> Self {
        Self::read(destinations, source_towards).0
    }

    /// As [`take`](Self::take), but returns this survey again if the process lacks the descriptors
    /// or the memory for a new one.
    pub fn retake(&self, destinations: &[IpAddr]) -> Self {
        self.retake_with(destinations, source_towards)
    }

    fn retake_with(&self, destinations: &[IpAddr], lookup: RouteLookup) -> Self {
        let (survey, is_complete) = Self::read(destinations, lookup);
        if is_complete { survey } else { self.clone() }
    }

    /// Returns what can be read, and whether no shortage has hidden a part.
    fn read(destinations: &[IpAddr], lookup: RouteLookup) -> (Self, bool) {
        let mut is_complete = true;
        let mut sources = Vec::new();
        for destination in BEYOND_THE_GATEWAY.iter().chain(destinations) {
            match lookup(*destination) {
                Ok(source) => sources.push(source),
                Err(error) => is_complete &= !Errno::try_from(error).is_ok_and(is_shortage),
            }
        }
        sources.retain(|ip| is_routable(*ip));

        let listed = getifaddrs().inspect_err(|errno| is_complete &= !is_shortage(*errno));
        let addresses = match listed {
            Ok(all) => all.filter_map(LinkAddress::of).collect(),
            // A sandbox may deny netlink. The routes still name the addresses that matter.
            Err(_) => Vec::from_iter(sources.iter().map(|ip| LinkAddress {
                ip: *ip,
                link: String::new(),
                has_carrier: true,
                is_lan: false,
                has_subnet: false,
            })),
        };
        (Self { addresses, sources }, is_complete)
    }

    /// Waits, and returns the next survey after this one.
    pub async fn next(&self, env: &Env, destinations: &[IpAddr]) -> Self {
        let mut last = self.clone();
        env.sleep(SURVEY_INTERVAL).await;
        for _ in 0..MAX_SETTLE_ROUNDS {
            let destinations = destinations.to_vec();
            let known = last.clone();
            match env.blocking(move || known.retake(&destinations)).await {
                Ok(survey) if survey != last => last = survey,
                _ => break,
            }
            env.sleep(SETTLE_DELAY).await;
        }
        last
    }

    /// Returns whether `ip` is an address of this machine.
    pub fn has(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.addresses.iter().any(|address| address.ip == ip)
    }

    /// Returns whether a route leads from this machine to another.
    pub fn has_route(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Describes a machine for a test, in words such as `eth0=192.0.2.1`. A `*` after one marks the
    /// source of a route, a `!` a link without a carrier, and a `/` a /32. The links `tun0` and
    /// `lo` are no LAN.
    #[doc(hidden)]
    pub fn of_text(text: &str) -> Self {
        let mut survey = Self::default();
        for word in text.split_whitespace() {
            let pair = word.trim_end_matches(['*', '!', '/']).split_once('=');
            let (link, ip) = pair.expect("a word should be LINK=ADDRESS");
            let ip = ip.parse().expect("the address should be valid");
            survey.sources.extend(word.contains('*').then_some(ip));
            survey.addresses.push(LinkAddress {
                ip,
                link: link.to_owned(),
                has_carrier: !word.contains('!'),
                is_lan: !["tun0", "lo"].contains(&link),
                has_subnet: !word.contains('/'),
            });
        }
        survey
    }
}

impl LinkAddress {
    fn of(entry: InterfaceAddress) -> Option<Self> {
        let ip = entry.address.as_ref().and_then(ip_of)?;
        if !is_routable(ip) || !entry.flags.contains(InterfaceFlags::IFF_UP) {
            return None;
        }

        // An IPv4 address may have a label such as `eth0:1`.
        let link = entry.interface_name.split(':').next().unwrap_or_default();
        let private = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_POINTOPOINT;
        let mask = entry.netmask.as_ref().and_then(ip_of);
        let network = mask.and_then(|mask| IpNet::with_netmask(ip, mask).ok());
        Some(Self {
            ip,
            link: link.to_owned(),
            has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
            is_lan: !entry.flags.intersects(private),
            has_subnet: network.is_some_and(|net| net.prefix_len() < net.max_prefix_len()),
        })
    }
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
}

/// Returns whether a Node may have this address (`validateNodeIP` in Kubernetes'
/// `pkg/kubelet/kubelet_node_status.go`).
pub(super) fn is_routable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// Returns whether an error is a lack of descriptors, memory or ports, and so no fact about routes.
fn is_shortage(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::EMFILE
            | Errno::ENFILE
            | Errno::ENOMEM
            | Errno::ENOBUFS
            | Errno::EADDRINUSE
            | Errno::EAGAIN
    )
}

fn source_towards(destination: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((destination, 9))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_outlast_a_lack_of_descriptors_but_not_an_unreachable_network() {
        let known = Survey {
            sources: vec![[192, 0, 2, 7].into()],
            ..Survey::default()
        };

        assert_eq!(known.retake_with(&[], |_| Err(Errno::EMFILE.into())), known);
        let offline = known.retake_with(&[], |_| Err(Errno::ENETUNREACH.into()));
        assert!(offline.sources.is_empty());
    }
}
