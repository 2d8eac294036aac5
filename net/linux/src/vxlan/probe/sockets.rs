//! The sockets that send and receive probes, regardless of the routes to pods.

use super::{
    packet::{ECHO_HEADER_BYTES, Layout, MAGIC, Packet, Via},
    peers::Target,
};
use crate::{family::Family, netlink::during, vxlan::PORT};
use nix::{ifaddrs::getifaddrs, libc::IPPROTO_RAW};
use socket2::{Domain, SockFilter, Socket, Type};
use std::{
    io,
    net::{SocketAddr, UdpSocket},
    os::fd::AsRawFd,
};

pub(super) const MAX_PACKET_BYTES: usize = 128;

/// Sends a packet on its own path. It never blocks.
pub(super) fn send(target: &Target, packet: &Packet) -> io::Result<()> {
    let sent = match packet.via {
        // The kernel routes the packet of a raw socket to the address of the call, and not to that
        // in its header.
        Via::Link => {
            let hop = SocketAddr::new(target.hop.address, 0);
            let (domain, kind) = (Domain::for_address(hop), Type::RAW.nonblocking());
            let socket = Socket::new(domain, kind, Some(IPPROTO_RAW.into()))?;
            socket.send_to(&packet.encode(), &hop.into())
        }
        Via::Tunnel => {
            let socket = UdpSocket::bind((target.local.address, 0))?;
            let payload = packet.encapsulate(target.local.mac, target.vtep.mac);
            socket.send_to(&payload, (target.vtep.address, PORT))
        }
    };
    sent.map(drop)
}

/// Opens a packet socket for the probes that arrive on the interface `link`. It gets them before
/// `rp_filter`, which drops those that come another way than the route to their source.
///
/// Only `recv` may be used, which is the same for all datagram sockets.
pub(super) fn listen(link: u32, family: Family) -> io::Result<tokio::net::UdpSocket> {
    let layout = Layout::of(family);
    let protocol = i32::from(layout.ethertype.to_be()).into();
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(protocol));
    let socket = socket.map_err(during("open a packet socket, which needs CAP_NET_RAW"))?;
    socket.attach_filter(&filter(link, layout))?;

    // Binding spares the other interfaces the filter. One without a hardware address, such as a
    // VPN's, is not listed.
    let mut addresses = getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr().copied());
    if let Some(address) = addresses.find(|address| address.ifindex() == link as usize) {
        nix::sys::socket::bind(socket.as_raw_fd(), &address)?;
    }
    tokio::net::UdpSocket::from_std(socket.into())
}

/// Returns a classic BPF program that keeps all other traffic in the kernel.
fn filter(link: u32, layout: Layout) -> Vec<SockFilter> {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const INTERFACE_INDEX: u32 = 0xffff_f008;

    let magic_offset = (layout.header_bytes + ECHO_HEADER_BYTES) as u32;
    let mut program = vec![];
    for (load, offset, value) in [
        (LOAD_BYTE, layout.protocol_offset as u32, layout.icmp.into()),
        (LOAD_WORD, magic_offset, u32::from_be_bytes(MAGIC)),
        (LOAD_WORD, INTERFACE_INDEX, link),
    ] {
        program.extend([
            SockFilter::new(load, 0, 0, offset),
            SockFilter::new(JUMP_IF_EQUAL, 1, 0, value),
            SockFilter::new(RETURN, 0, 0, 0),
        ]);
    }
    program.push(SockFilter::new(RETURN, 0, 0, MAX_PACKET_BYTES as u32));
    program
}
