//! UDP sockets for both IP families, which never block.

use crate::sys;
use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt},
};
use socket2::{Domain, Socket, Type};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

pub(crate) const MAX_DATAGRAM_BYTES: usize = 1 << 16;
/// Room for the bursts of a fast TCP stream, or for a response from each of thousands of peers.
const BUFFER_BYTES: usize = 2 << 20;
/// A router lowers it, so a packet that arrives with it comes from the peer itself, not from a pod
/// that the peer masquerades (RFC 5082).
pub(crate) const MAX_TTL: u32 = 255;

/// Binds `port` on all addresses, or with 0 a free one. With `interface`, the socket sends and
/// receives only there, whatever the routes say, and its packets have [`MAX_TTL`].
pub(crate) fn bind(port: u16, interface: Option<&str>) -> io::Result<UdpSocket> {
    let (socket, any) = match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Ok(socket) => (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
        Err(e) if e.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            (socket, IpAddr::from(Ipv4Addr::UNSPECIFIED))
        }
        Err(e) => return Err(e),
    };
    if any.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    sys::allow_fragmentation(&socket)?;

    // In a user namespace the machine's limits apply.
    if setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).is_err() {
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
    }
    if setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES).is_err() {
        socket.set_send_buffer_size(BUFFER_BYTES)?;
    }

    if let Some(interface) = interface {
        socket.bind_device(Some(interface.as_bytes()))?;
        socket.set_ttl_v4(MAX_TTL)?;
        if any.is_ipv6() {
            socket.set_unicast_hops_v6(MAX_TTL)?;
        }
    }
    let bound = socket.bind(&SocketAddr::new(any, port).into());
    bound.map_err(|e| port_error(port, e))?;
    Ok(socket.into())
}

/// Adds the port, and the remedy if it is taken, to an error.
pub(crate) fn port_error(port: u16, error: io::Error) -> io::Error {
    let remedy = if error.kind() == io::ErrorKind::AddrInUse {
        "; stop the program that has it, such as another node in this network namespace"
    } else {
        ""
    };
    let message = format!("cannot open UDP port {port}: {error}{remedy}");
    io::Error::new(error.kind(), message)
}

/// Undoes the mapping of an IPv4 address by an IPv6 socket. For sending, Linux takes either form.
pub(crate) fn unmapped(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        IpAddr::V6(_) => address,
    }
}
