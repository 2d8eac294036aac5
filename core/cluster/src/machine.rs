//! The defaults for a node's name and address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// Returns the hostname, converted to a valid node name.
pub fn name() -> String {
    let name = nix::unistd::gethostname()
        .ok()
        .and_then(|n| n.into_string().ok());
    let name: String = name
        .unwrap_or_default()
        .to_lowercase()
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || c == '.' {
                c
            } else {
                '-'
            }
        })
        .collect();
    let name = name.trim_matches(['-', '.']);
    if name.is_empty() {
        "localhost".to_owned()
    } else {
        name.to_owned()
    }
}

/// Returns the source address of the default route, or loopback if there is none. Sends no packet.
pub fn address() -> IpAddr {
    routed_address(false).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns the source address of the default route of one IP family, unless it is link-local.
pub(crate) fn routed_address(is_ipv6: bool) -> Option<IpAddr> {
    let (any, remote): (IpAddr, IpAddr) = match is_ipv6 {
        true => (
            Ipv6Addr::UNSPECIFIED.into(),
            [0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1].into(),
        ),
        false => (Ipv4Addr::UNSPECIFIED.into(), [192, 0, 2, 1].into()),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((remote, 9)).ok()?;
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    Some(socket.local_addr().ok()?.ip()).filter(|ip| !is_link_local(ip))
}
