//! The connections of a program that has real sockets, in the network of a sandbox.
//!
//! When it connects to another host, its socket is connected to a gateway in that network instead
//! (pidfd_getfd(2)). So any address and port can be served or refused, with no route or firewall.

use super::{Answer, Connector, Filter, ID_VALID, Notifier, PendingNotifier};
use crate::interposition::{
    address::decode,
    mounts::{c_path, check},
    real,
    sandbox::{Entrance, POD_ADDRESS, connect, open_process, own},
};
use libc::{c_int, seccomp_notif, socklen_t};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, ErrorKind},
    mem::zeroed,
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::FileExt},
    },
    process::Command,
};

/// A port on which no program listens.
const GATEWAY_PORT: u16 = 1;
/// The kernel may complete a connection on another processor.
const ACCEPT_TIMEOUT_MS: c_int = 10_000;
/// The state of a listener in /proc/net/tcp.
const LISTENING: &str = "0A";

/// The receiver of the calls of connect(2) in one sandbox.
pub(in crate::interposition) struct Redirector {
    notifier: Notifier,
    gateway: TcpListener,
}

impl Redirector {
    pub(in crate::interposition) fn install(command: &mut Command) -> io::Result<PendingNotifier> {
        Notifier::install_filter(command, Some(Filter::redirecting()), false)
    }

    pub(in crate::interposition) fn new(
        pending: PendingNotifier,
        entrance: &Entrance,
    ) -> io::Result<Self> {
        let notifier = pending.after_spawn();
        if notifier.listener.is_none() {
            return Err(io::Error::other(
                "the system does not report its connections: leave any container or virtual \
                 machine that uses seccomp's notifications itself",
            ));
        }
        let gateway = entrance.bind(libc::SOCK_STREAM, GATEWAY_PORT)?;
        // SAFETY: The descriptor is open.
        check(unsafe { libc::listen(gateway.as_raw_fd(), libc::SOMAXCONN) })?;
        Ok(Self {
            notifier,
            gateway: gateway.into(),
        })
    }

    /// Answers one call, and returns whether there was one. A program that retries without a pause
    /// thus cannot stop the clock.
    pub(in crate::interposition) fn serve(&mut self, connector: &mut Connector<'_>) -> bool {
        let Some(call) = self.notifier.receive() else {
            return false;
        };
        self.notifier.respond(&call, self.answer(&call, connector));
        true
    }

    fn answer(&self, call: &seccomp_notif, connector: &mut Connector<'_>) -> io::Result<Answer> {
        let [fd, at, length, ..] = call.data.args;
        let length = size_of::<libc::sockaddr_storage>().min(length as socklen_t as usize);
        let mut address = vec![0; length];
        File::open(format!("/proc/{}/mem", call.pid))?.read_exact_at(&mut address, at)?;
        let unix = (libc::AF_UNIX as libc::sa_family_t).to_ne_bytes();
        if let Some(path) = address.strip_prefix(&unix) {
            return judge_unix_socket(call.pid, path);
        }

        // SAFETY: The pointer and the length are those of one vector.
        let Some(peer) = (unsafe { decode(address.as_ptr().cast(), length as socklen_t) }) else {
            return Ok(Answer::Continue);
        };
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let socket = TcpStream::from(copy_descriptor(call.pid, fd as c_int)?);
        // The thread still waits, so the socket is not that of a later one with its ID.
        self.notifier.control(ID_VALID, &mut { call.id })?;
        let is_tcp = socket.nodelay().is_ok();
        if !is_tcp || is_own_listener(call.pid, peer) {
            return Ok(Answer::Continue);
        }

        // The program repeats a call that a signal has interrupted.
        if socket.peer_addr().is_ok() || connector(peer, self.intercept(&socket)?.into())? {
            return Ok(Answer::Return(0));
        }
        disconnect(&socket);
        Ok(Answer::Fail(libc::ECONNREFUSED))
    }

    /// Connects `socket` to the gateway, and returns the other end.
    fn intercept(&self, socket: &TcpStream) -> io::Result<OwnedFd> {
        let mut gateway = SocketAddr::from((Ipv4Addr::LOCALHOST, GATEWAY_PORT));
        if socket.local_addr()?.is_ipv6() {
            gateway.set_ip(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into());
        }
        connect(socket, gateway)?;

        let mut event = real::file(self.gateway.as_raw_fd(), libc::POLLIN);
        // SAFETY: There is one event.
        unsafe { real::poll(&raw mut event, 1, ACCEPT_TIMEOUT_MS) };
        let (stream, _) = self.gateway.accept()?;
        stream.set_nodelay(true)?;
        Ok(stream.into())
    }
}

/// Allows abstract names, which belong to the network, and paths where the program can write. All
/// files of the machine are read-only, which by itself does not prevent a connection.
fn judge_unix_socket(thread: u32, name: &[u8]) -> io::Result<Answer> {
    let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
    if name.is_empty() {
        return Ok(Answer::Continue);
    }
    let directory = fs::read_link(format!("/proc/{thread}/cwd"))?;
    let path = c_path(&directory.join(OsStr::from_bytes(name)))?;
    let root = File::open(format!("/proc/{thread}/root"))?;

    // SAFETY: Zeros are valid for both structures, the path is a C string, and the file is new.
    let flags = unsafe {
        let mut how: libc::open_how = zeroed();
        how.flags = (libc::O_PATH | libc::O_CLOEXEC) as u64;
        how.resolve = libc::RESOLVE_IN_ROOT;
        let size = size_of_val(&how);
        let file = own(libc::syscall(
            libc::SYS_openat2,
            root.as_raw_fd(),
            path.as_ptr(),
            &raw const how,
            size,
        ))?;
        let mut mount: libc::statvfs = zeroed();
        check(libc::fstatvfs(file.as_raw_fd(), &raw mut mount))?;
        mount.f_flag
    };
    if flags & libc::ST_RDONLY != 0 {
        return Ok(Answer::Fail(libc::EACCES));
    }
    Ok(Answer::Continue)
}

/// Returns whether the program itself listens at `peer`. If not, a mock may stand for a sidecar.
fn is_own_listener(thread: u32, peer: SocketAddr) -> bool {
    let ip = peer.ip();
    let is_local = ip.is_loopback() || ip.is_unspecified() || ip == POD_ADDRESS;
    if !is_local || peer.port() == GATEWAY_PORT {
        return false;
    }
    let port = format!(":{:04X}", peer.port());
    ["tcp", "tcp6"].iter().any(|table| {
        let table = fs::read_to_string(format!("/proc/{thread}/net/{table}"));
        table.unwrap_or_default().lines().any(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            matches!(fields[..], [_, local, _, LISTENING, ..] if local.ends_with(&port))
        })
    })
}

fn copy_descriptor(thread: u32, fd: c_int) -> io::Result<OwnedFd> {
    let status = fs::read(format!("/proc/{thread}/status"))?;
    let status = String::from_utf8_lossy(&status);
    let id = (status.lines()).find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok());
    let process = open_process(id.ok_or(ErrorKind::InvalidData)?)?;
    // SAFETY: The descriptor is new.
    unsafe {
        own(libc::syscall(
            libc::SYS_pidfd_getfd,
            process.as_raw_fd(),
            fd,
            0,
        ))
    }
}

/// Returns a socket to the state before its connection (connect(2)).
fn disconnect(socket: &TcpStream) {
    // SAFETY: Zeros are the address of no family, and the length is its size.
    unsafe {
        let none: libc::sockaddr = zeroed();
        real::connect(
            socket.as_raw_fd(),
            &raw const none,
            size_of_val(&none) as socklen_t,
        );
    }
}
