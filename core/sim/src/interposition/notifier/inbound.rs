//! The TCP listeners of code without hooks. An abstract Unix socket stands in for each, so runs in
//! parallel can use the same port.

use super::{Answer, Notifier, read_address, write_address};
use crate::interposition::{
    address::ephemeral_port, listener::Listener, real, sandbox::POD_ADDRESS,
};
use libc::{c_int, c_long, seccomp_notif};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{fs::MetadataExt, net::UnixListener},
    },
};

pub(super) const CALLS: [c_long; 4] = [
    libc::SYS_bind,
    libc::SYS_listen,
    libc::SYS_accept,
    libc::SYS_accept4,
];

/// The listeners and their connections.
#[derive(Default)]
pub(super) struct Inbound {
    /// By their inode.
    sockets: BTreeMap<u64, Endpoint>,
    /// Whether a thread has been left to wait for a connection in the kernel.
    has_waiter: bool,
    /// The port and the name of each listener that the simulation does not know yet.
    pub(super) announced: Vec<(u16, String)>,
}

struct Endpoint {
    address: SocketAddr,
    /// `None` for an accepted connection.
    listener: Option<UnixListener>,
}

impl Inbound {
    pub(super) fn has(&self, inode: u64) -> bool {
        self.sockets.contains_key(&inode)
    }
}

impl Notifier {
    /// Answers bind(2) for the stand-in with `inode`.
    pub(super) fn bind(&mut self, call: &seccomp_notif, inode: u64) -> io::Result<Answer> {
        let [_, at, length, ..] = call.data.args;
        let Some(mut address) = read_address(&self.memory(call)?, at, length)? else {
            return Ok(Answer::Fail(libc::EAFNOSUPPORT));
        };
        let socket = self.sockets.get_mut(&inode).ok_or(ErrorKind::NotFound)?;
        if address.port() == 0 {
            address.set_port(socket.local.port());
        }
        socket.local = address;
        Ok(Answer::Return(0))
    }

    /// Answers listen(2), by putting a listener in the place of the stand-in with `inode`.
    pub(super) fn listen(&mut self, call: &seccomp_notif, inode: u64) -> io::Result<Answer> {
        let address = self.sockets.get(&inode).ok_or(ErrorKind::NotFound)?.local;
        let fd = call.data.args[0] as c_int;
        let flags = flags_of(call.pid, fd)?;
        let (listener, name) = Listener::open(None)?.into_parts();
        listener.set_nonblocking(flags & libc::O_NONBLOCK != 0)?;

        let copy = File::from(OwnedFd::from(listener.try_clone()?));
        self.add_descriptor(call, &copy, Some(fd), flags)?;
        // A close is not reported, so the copy of an earlier listener would still take connections.
        let is_replaced = |it: &Endpoint| it.listener.is_some() && it.address == address;
        self.inbound.sockets.retain(|_, it| !is_replaced(it));
        // As in a pod, no connection from outside reaches the loopback interface.
        if !address.ip().is_loopback() {
            self.inbound.announced.push((address.port(), name));
        }
        let listener = Some(listener);
        let endpoint = Endpoint { address, listener };
        self.inbound
            .sockets
            .insert(copy.metadata()?.ino(), endpoint);
        Ok(Answer::Return(0))
    }

    /// Answers a call on the listener or the accepted connection with `inode`.
    pub(super) fn answer_inbound(
        &mut self,
        call: &seccomp_notif,
        inode: u64,
    ) -> io::Result<Answer> {
        let endpoint = self
            .inbound
            .sockets
            .get(&inode)
            .ok_or(ErrorKind::NotFound)?;
        let [_, at, length_at, flags, ..] = call.data.args;
        let address = endpoint.address;
        let flags = match c_long::from(call.data.nr) {
            libc::SYS_getsockname => {
                return write_address(&self.memory(call)?, address, at, length_at);
            }
            libc::SYS_getpeername if endpoint.listener.is_none() => {
                return write_address(&self.memory(call)?, peer_of(address), at, length_at);
            }
            libc::SYS_accept => 0,
            libc::SYS_accept4 => flags as c_int,
            _ => return Ok(Answer::Continue),
        };

        let listener = endpoint.listener.as_ref().ok_or(ErrorKind::InvalidInput)?;
        let is_ready = real::is_any_ready(&mut [real::file(listener.as_raw_fd(), libc::POLLIN)]);
        let may_wait = flags_of(call.pid, call.data.args[0] as c_int)? & libc::O_NONBLOCK == 0;
        // Only the kernel can make a call wait, and its connection then has no IP address. Such a
        // thread could also take the connection first, so that the simulation would wait.
        if may_wait && (!is_ready || self.inbound.has_waiter) {
            self.inbound.has_waiter = true;
            return Ok(Answer::Continue);
        }
        if !is_ready {
            return Ok(Answer::Fail(libc::EAGAIN));
        }
        let (stream, _) = listener.accept()?;
        stream.set_nonblocking(flags & libc::SOCK_NONBLOCK != 0)?;
        if at != 0 {
            write_address(&self.memory(call)?, peer_of(address), at, length_at)?;
        }

        let stream = File::from(OwnedFd::from(stream));
        let listener = None;
        let endpoint = Endpoint { address, listener };
        self.inbound
            .sockets
            .insert(stream.metadata()?.ino(), endpoint);
        self.add_descriptor(call, &stream, None, flags)
            .map(Answer::Return)
    }
}

/// Returns the address from which connections to `local` seem to come.
fn peer_of(local: SocketAddr) -> SocketAddr {
    let ip = match local {
        SocketAddr::V4(_) => IpAddr::V4(POD_ADDRESS),
        SocketAddr::V6(_) => IpAddr::V6(POD_ADDRESS.to_ipv6_mapped()),
    };
    SocketAddr::new(ip, ephemeral_port(0))
}

/// Returns the flags of a descriptor, with `O_CLOEXEC` (proc_pid_fdinfo(5)).
fn flags_of(thread: u32, fd: c_int) -> io::Result<c_int> {
    let text = fs::read_to_string(format!("/proc/{thread}/fdinfo/{fd}"))?;
    let flags = text.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|octal| c_int::from_str_radix(octal.trim(), 8).ok());
    Ok(flags.ok_or(ErrorKind::InvalidData)?)
}
