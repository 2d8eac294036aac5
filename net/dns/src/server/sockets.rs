//! The sockets of a server, which can outlive it.

use crate::{Error, ErrorKind};
use socket2::{Domain, Socket, Type};
use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
    os::fd::OwnedFd,
};

/// Maximum number of attempts to find an ephemeral port that is free for both UDP and TCP.
const MAX_BIND_ATTEMPTS: usize = 32;
/// The UDP receive buffer, which absorbs bursts. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// A UDP socket and a TCP listener on one address, for [`Server::start_on`](crate::Server::start_on).
///
/// While any process holds them, the kernel queues the queries for the next server.
#[derive(Debug)]
pub struct Sockets {
    address: SocketAddr,
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    /// Binds `address`, as [`Options::new`](crate::Options::new) describes.
    ///
    /// # Errors
    /// [`ErrorKind::Bind`] if the port is taken or needs privileges.
    pub fn bind(address: SocketAddr) -> Result<Self, Error> {
        let mut attempts = 1;
        loop {
            match Self::bind_once(address) {
                Err(error)
                    if error.kind() == io::ErrorKind::AddrInUse
                        && address.port() == 0
                        && attempts < MAX_BIND_ATTEMPTS =>
                {
                    attempts += 1;
                }
                result => return result.map_err(|e| Error::new(ErrorKind::Bind, address, e)),
            }
        }
    }

    /// Takes over the result of [`to_descriptors`](Self::to_descriptors).
    ///
    /// # Errors
    /// Fails if they are not IP sockets.
    pub fn from_descriptors([udp, tcp]: [OwnedFd; 2]) -> io::Result<Self> {
        let udp = UdpSocket::from(udp);
        let tcp = TcpListener::from(tcp);
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let address = udp.local_addr()?;
        Ok(Self { address, udp, tcp })
    }

    /// Duplicates the descriptors for another process, that of UDP first.
    ///
    /// # Errors
    /// Fails if this process has too many open files.
    pub fn to_descriptors(&self) -> io::Result<[OwnedFd; 2]> {
        Ok([self.udp.try_clone()?.into(), self.tcp.try_clone()?.into()])
    }

    /// Returns the address, with the port that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn bind_once(address: SocketAddr) -> io::Result<Self> {
        let udp = socket(address, Type::DGRAM)?;
        udp.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        udp.bind(&address.into())?;

        let tcp = socket(address, Type::STREAM)?;
        tcp.set_reuse_address(true)?;
        tcp.bind(&udp.local_addr()?)?;
        tcp.listen(1024)?;
        Self::from_descriptors([udp.into(), tcp.into()])
    }
}

fn socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    #[cfg(target_os = "linux")]
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    Ok(socket)
}
