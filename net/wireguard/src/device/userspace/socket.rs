//! The socket of the encrypted packets, which sends and receives several in one call (udp(7):
//! `UDP_SEGMENT` and `UDP_GRO`).

use crate::udp::{self, MAX_DATAGRAM_BYTES};
use nix::{
    errno::Errno,
    libc,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    slice::Chunks,
};

/// `UDP_MAX_SEGMENTS` of Linux 4.18.
const MAX_BATCH_DATAGRAMS: usize = 64;
/// A batch is one UDP datagram until it is segmented.
const MAX_BATCH_BYTES: usize = 65_000;

/// The address of a peer, and that of this node to which it last sent.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) remote: SocketAddr,
    /// A NAT accepts replies only from this address, which the routes might not choose.
    pub(super) local: Option<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Socket {
    socket: UdpSocket,
    /// An older kernel would ignore the segment size, and send one large datagram.
    can_segment: bool,
}

/// Room for the control messages of a datagram, aligned as `struct cmsghdr`.
#[repr(align(8))]
struct Control([u8; 128]);

impl Socket {
    pub(super) fn bind(port: u16) -> io::Result<Self> {
        let socket = udp::bind(port, None)?;
        if socket.local_addr()?.is_ipv6() {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }

        // Coalescing came with Linux 5.0, after segmentation.
        let can_segment = setsockopt(&socket, sockopt::UdpGroSegment, &true).is_ok();
        Ok(Self {
            socket,
            can_segment,
        })
    }

    /// Returns the datagrams that one call receives, or `None` if none is waiting.
    pub(super) fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<(Endpoint, Chunks<'a, u8>)> {
        let mut control = Control([0; _]);
        let mut slices = [IoSliceMut::new(buffer)];
        let descriptor = self.socket.as_raw_fd();
        let flags = MsgFlags::empty();
        let message =
            recvmsg::<SockaddrStorage>(descriptor, &mut slices, Some(&mut control.0), flags)
                .ok()?;

        let length = message.bytes;
        let mut datagram_bytes = length;
        let mut local = None;
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::UdpGroSegments(bytes) => datagram_bytes = bytes as usize,
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    local = Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).to_canonical());
                }
                _ => {}
            }
        }

        let source = message.address?;
        let remote = match source.as_sockaddr_in6() {
            Some(v6) => udp::unmapped((*v6).into()),
            None => (*source.as_sockaddr_in()?).into(),
        };
        let datagrams = buffer[..length].chunks(datagram_bytes.max(1));
        Some((Endpoint { remote, local }, datagrams))
    }

    /// Sends one datagram. A failure is a lost packet, which the probes notice if it lasts.
    pub(super) fn send(&self, to: Endpoint, datagram: &[u8]) {
        let sent = self.try_send(to, datagram, None);
        if to.local.is_some() && sent.is_err_and(|errno| errno != Errno::EAGAIN) {
            // The node may have lost that address.
            let _ = self.try_send(Endpoint { local: None, ..to }, datagram, None);
        }
    }

    /// Sends datagrams of `size` bytes each, of which the last may be shorter.
    fn send_all(&self, to: Endpoint, datagrams: &[u8], size: usize) {
        if self.can_segment && datagrams.len() > size {
            // The kernel refuses segments that need fragmenting, and on some interfaces all.
            let sent = self.try_send(to, datagrams, u16::try_from(size).ok());
            if matches!(sent, Ok(_) | Err(Errno::EAGAIN)) {
                return;
            }
        }
        for datagram in datagrams.chunks(size) {
            self.send(to, datagram);
        }
    }

    fn try_send(&self, to: Endpoint, bytes: &[u8], segment: Option<u16>) -> nix::Result<usize> {
        let v4;
        let v6;
        let mut controls = Vec::from_iter(segment.as_ref().map(ControlMessage::UdpGsoSegments));
        match to.local {
            Some(IpAddr::V4(local)) => {
                let s_addr = u32::from_ne_bytes(local.octets());
                v4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                controls.push(ControlMessage::Ipv4PacketInfo(&v4));
            }
            Some(IpAddr::V6(local)) => {
                let s6_addr = local.octets();
                v6 = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr { s6_addr },
                    ipi6_ifindex: 0,
                };
                controls.push(ControlMessage::Ipv6PacketInfo(&v6));
            }
            None => {}
        }

        let address = SockaddrStorage::from(to.remote);
        let slices = [IoSlice::new(bytes)];
        let descriptor = self.socket.as_raw_fd();
        sendmsg(
            descriptor,
            &slices,
            &controls,
            MsgFlags::empty(),
            Some(&address),
        )
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Consecutive datagrams of one size to one endpoint, which leave in one call.
pub(super) struct Batch<'a> {
    socket: &'a Socket,
    buffer: Vec<u8>,
    length: usize,
    /// The endpoint, and the size of the first datagram.
    first: Option<(Endpoint, usize)>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(socket: &'a Socket) -> Self {
        Self {
            socket,
            // A full batch, and the largest packet with WireGuard's overhead.
            buffer: vec![0; 3 * MAX_DATAGRAM_BYTES],
            length: 0,
            first: None,
        }
    }

    /// Returns the place for the next datagram.
    pub(super) fn room(&mut self) -> &mut [u8] {
        &mut self.buffer[self.length..]
    }

    /// Adds the datagram of `length` bytes that has been written to [`room`](Self::room).
    pub(super) fn push(&mut self, to: Endpoint, length: usize) {
        let start = self.length;
        let fits = self.first.is_none_or(|(endpoint, size)| {
            let is_open = start.is_multiple_of(size) && start / size < MAX_BATCH_DATAGRAMS;
            is_open && endpoint == to && length <= size && start + length <= MAX_BATCH_BYTES
        });
        if !fits {
            self.flush();
            self.buffer.copy_within(start..start + length, 0);
        }
        self.first.get_or_insert((to, length));
        self.length += length;
    }

    pub(super) fn flush(&mut self) {
        if let Some((to, size)) = self.first.take() {
            self.socket.send_all(to, &self.buffer[..self.length], size);
        }
        self.length = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn batch_keeps_the_order_size_and_destination_of_each_datagram() {
        let sender = Socket::bind(0).unwrap();
        let receivers = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let mut all = vec![
            (0, 100),
            (0, 100),
            (0, 40),
            (0, 40),
            (0, 100),
            (1, 100),
            (0, 100),
        ];
        all.extend([(1, 32); MAX_BATCH_DATAGRAMS + 6]);
        all.extend([(0, 30_000); 3]);

        let mut batch = Batch::new(&sender);
        for (number, &(to, length)) in all.iter().enumerate() {
            let remote = receivers[to].local_addr().unwrap();
            let local = Some(remote.ip());
            batch.room()[..length].fill(number as u8);
            batch.push(Endpoint { remote, local }, length);
        }
        batch.flush();

        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        for (number, (to, length)) in all.into_iter().enumerate() {
            receivers[to]
                .set_read_timeout(Some(Duration::from_secs(60)))
                .unwrap();
            let received = receivers[to].recv(&mut buffer).unwrap();
            assert_eq!(buffer[..received], vec![number as u8; length]);
        }
    }
}
