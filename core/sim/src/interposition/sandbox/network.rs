//! The network of a sandbox, which has only a loopback interface, and this process's sockets in it.
//!
//! Under `interpose!`, a thread of a run may use the C library's functions for none of this.

use super::{Entrance, own, process::in_child};
use crate::interposition::{
    address::encode,
    mounts::{check, write_file},
    real,
};
use libc::{c_char, c_int, sockaddr, socklen_t};
use std::{
    io::{self, ErrorKind},
    mem::zeroed,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    os::fd::{AsRawFd, OwnedFd},
};

/// The address at which connections from outside arrive. As in a pod, they do not reach a listener
/// on 127.0.0.1.
pub const POD_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 244, 255, 254);

impl Entrance {
    /// Opens a socket that does not block.
    pub(in crate::interposition) fn socket(
        &self,
        family: c_int,
        kind: c_int,
    ) -> io::Result<OwnedFd> {
        let mut socket = Err(ErrorKind::Interrupted.into());
        // A process with several threads cannot join a user namespace.
        let mut open_inside = || {
            let joined = self.join(libc::CLONE_NEWUSER | libc::CLONE_NEWNET);
            socket = joined.and_then(|()| open(family, kind));
        };
        // SAFETY: It makes only system calls.
        unsafe { in_child(libc::CLONE_FILES, &mut open_inside) }?;
        socket.map_err(|error| match error.raw_os_error() {
            Some(libc::ESRCH) => {
                io::Error::new(ErrorKind::ConnectionRefused, "the program has ended")
            }
            _ => error,
        })
    }

    /// Opens a socket on a port of 127.0.0.1.
    pub(in crate::interposition) fn bind(&self, kind: c_int, port: u16) -> io::Result<OwnedFd> {
        let socket = self.socket(libc::AF_INET, kind)?;
        call_with(real::bind, &socket, (Ipv4Addr::LOCALHOST, port).into())?;
        Ok(socket)
    }

    /// Connects to a TCP port of the program.
    pub(in crate::interposition) fn dial(&self, port: u16) -> io::Result<OwnedFd> {
        let socket = TcpStream::from(self.socket(libc::AF_INET, libc::SOCK_STREAM)?);
        socket.set_nodelay(true)?;
        connect(&socket, (POD_ADDRESS, port).into())?;
        socket.take_error()?.map_or(Ok(socket.into()), Err)
    }
}

/// Starts a connection, which a socket that does not block may complete later.
pub(in crate::interposition) fn connect(socket: &TcpStream, address: SocketAddr) -> io::Result<()> {
    match call_with(real::connect, socket, address) {
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => Ok(()),
        result => result,
    }
}

/// Configures the caller's new network namespace (netdevice(7)). It allocates nothing.
pub(super) fn start() -> io::Result<()> {
    let socket = open(libc::AF_INET, libc::SOCK_DGRAM)?;
    let fd = socket.as_raw_fd();
    // SAFETY: Zeros are a valid request, whose union has room for an IPv4 address.
    unsafe {
        let mut request: libc::ifreq = zeroed();
        request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as c_char));
        request.ifr_ifru.ifru_flags = libc::IFF_UP as _;
        check(libc::ioctl(fd, libc::SIOCSIFFLAGS as _, &raw const request))?;

        request.ifr_name[..4].copy_from_slice(&b"lo:0".map(|byte| byte as c_char));
        let mut length = size_of::<sockaddr>() as socklen_t;
        encode(
            (POD_ADDRESS, 0).into(),
            &raw mut request.ifr_ifru.ifru_addr,
            &raw mut length,
        );
        check(libc::ioctl(fd, libc::SIOCSIFADDR as _, &raw const request))?;
    }
    // As in a pod under containerd, any user may listen on any port.
    write_file(c"/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

fn open(family: c_int, kind: c_int) -> io::Result<OwnedFd> {
    let kind = kind | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: The descriptor is new.
    unsafe { own(libc::syscall(libc::SYS_socket, family, kind, 0)) }
}

fn call_with(
    call: unsafe fn(c_int, *const sockaddr, socklen_t) -> c_int,
    socket: &impl AsRawFd,
    address: SocketAddr,
) -> io::Result<()> {
    // SAFETY: Zeros are a valid address, and the length is never more than its size.
    unsafe {
        let mut encoded: libc::sockaddr_storage = zeroed();
        let mut length = size_of_val(&encoded) as socklen_t;
        encode(address, (&raw mut encoded).cast(), &raw mut length);
        check(call(
            socket.as_raw_fd(),
            (&raw const encoded).cast(),
            length,
        ))
    }
}
