//! The network of a guest.
//!
//! Each TCP socket is really a Unix socket, and each connection leads to the simulation. A socket's
//! abstract name (unix(7)) holds the address that the program gave, so no table has to follow `dup`
//! and `close`, and two guests can listen on one port.

use super::control;
use crate::interposition::{
    address::{ephemeral_port, unix_address},
    protocol::{ACCEPTED, Report},
    real::{self, fail},
};
use libc::{addrinfo, c_char, c_int, c_long, sockaddr_un, socklen_t};
use std::{
    ffi::{CStr, CString},
    io,
    mem::zeroed,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

/// Names resolve to consecutive addresses of the range for benchmarks (RFC 2544).
const FIRST_ADDRESS: u32 = Ipv4Addr::new(198, 18, 0, 1).to_bits();
const MAX_NAMES: usize = 100_000;
/// The roles of the address in a socket's name.
const LOCAL: &str = "at";
const PEER: &str = "to";

/// The port and the name of each socket that the program has bound.
static BOUND: Mutex<Vec<(u16, String)>> = Mutex::new(Vec::new());
static NAMES: Mutex<Vec<String>> = Mutex::new(Vec::new());
static NAMED_SOCKETS: AtomicU32 = AtomicU32::new(0);

/// Connects once, from which the simulation learns the ID of this process in its own namespace.
pub(super) fn introduce() -> io::Result<()> {
    let socket = match open(libc::SOCK_STREAM) {
        -1 => return Err(io::Error::last_os_error()),
        // SAFETY: Nothing else owns the new descriptor.
        fd => unsafe { OwnedFd::from_raw_fd(fd) },
    };
    if connect_to_name(socket.as_raw_fd(), listener()) < 0 {
        return Err(io::Error::last_os_error());
    }
    control::ask(&Report::Started);
    Ok(())
}

/// Resolves every name. Whether its host exists is decided at the connection.
///
/// # Safety
/// As for getaddrinfo(3).
pub(in crate::interposition) unsafe fn resolve(
    host: &CStr,
    service: *const c_char,
    hints: *const addrinfo,
    found: *mut *mut addrinfo,
) -> c_int {
    let Some(text) = numeric_host(host) else {
        return libc::EAI_NONAME;
    };
    // SAFETY: The caller's pointers are valid. The C library builds the list, since it frees it.
    unsafe {
        let mut hints = hints.as_ref().copied().unwrap_or_else(|| zeroed());
        if hints.ai_flags & libc::AI_NUMERICHOST != 0 {
            return real::getaddrinfo(host.as_ptr(), service, &raw const hints, found);
        }
        hints.ai_flags = (hints.ai_flags | libc::AI_NUMERICHOST) & !libc::AI_ADDRCONFIG;
        real::getaddrinfo(text.as_ptr(), service, &raw const hints, found)
    }
}

/// Returns the address of `host` as text.
pub(in crate::interposition) fn numeric_host(host: &CStr) -> Option<CString> {
    CString::new(address_of(host.to_str().ok()?)?.to_string()).ok()
}

fn address_of(host: &str) -> Option<IpAddr> {
    if let Ok(address) = host.parse() {
        return Some(address);
    }
    if host.is_empty() || !host.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let index = names.iter().position(|name| name == host).or_else(|| {
        (names.len() < MAX_NAMES).then(|| {
            names.push(host.to_owned());
            names.len() - 1
        })
    })?;
    Some(Ipv4Addr::from_bits(FIRST_ADDRESS + index as u32).into())
}

/// Returns `host:port`, with the name that the program has resolved.
fn host_of(mut address: SocketAddr) -> String {
    // Java opens only sockets of IPv6.
    address.set_ip(address.ip().to_canonical());
    let names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let name = match address.ip() {
        IpAddr::V4(ip) => names.get(ip.to_bits().wrapping_sub(FIRST_ADDRESS) as usize),
        IpAddr::V6(_) => None,
    };
    name.map_or_else(
        || address.to_string(),
        |name| format!("{name}:{}", address.port()),
    )
}

pub(in crate::interposition) fn open(kind: c_int) -> c_int {
    if kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) != libc::SOCK_STREAM {
        return fail(libc::EACCES);
    }
    // SAFETY: It has no preconditions.
    unsafe { real::socket(libc::AF_UNIX, kind, 0) }
}

pub(in crate::interposition) fn bind(fd: c_int, mut address: SocketAddr) -> c_int {
    if address.port() == 0 {
        address.set_port(ephemeral_port(NAMED_SOCKETS.load(Relaxed)));
    }
    let Some(name) = set_name(fd, LOCAL, address) else {
        return -1;
    };

    // As in a pod, nothing from outside reaches a listener on the loopback interface.
    if !is_loopback(address) {
        control::send(&Report::Bound(address.port(), name.clone()));
    }
    BOUND
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push((address.port(), name));
    0
}

pub(in crate::interposition) fn connect(fd: c_int, address: SocketAddr) -> c_int {
    // This fails for a socket that the program has bound, which then keeps its name.
    set_name(fd, PEER, address);
    if (is_loopback(address) || address.ip().is_unspecified()) && connect_to_own(fd, address.port())
    {
        return 0;
    }

    if connect_to_name(fd, listener()) < 0 {
        return -1;
    }
    if control::ask(&Report::Connect(host_of(address))) != ACCEPTED {
        return fail(libc::ECONNREFUSED);
    }
    0
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback() || host_of(address).starts_with("localhost:")
}

fn connect_to_own(fd: c_int, port: u16) -> bool {
    let bound = BOUND.lock().unwrap_or_else(PoisonError::into_inner);
    bound
        .iter()
        .any(|(own, name)| *own == port && connect_to_name(fd, name) == 0)
}

fn connect_to_name(fd: c_int, name: &str) -> c_int {
    let (name, length) = unix_address(name);
    // SAFETY: The length is that of the address.
    unsafe {
        real::unreported(
            libc::SYS_connect,
            fd,
            &raw const name as usize,
            length as usize,
        )
    }
}

/// Returns the local address of a TCP socket, and that of its peer if it has one.
pub(in crate::interposition) fn ends(fd: c_int) -> Option<(SocketAddr, Option<SocketAddr>)> {
    let own = name_of(fd, libc::SYS_getsockname)?;
    let (number, role, mut address) = parse_name(&own)?;
    let loopback: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    if role == PEER {
        return Some(((loopback, ephemeral_port(number)).into(), Some(address)));
    }

    // An accepted socket has the name of its listener.
    let Some(peer) = name_of(fd, libc::SYS_getpeername) else {
        return Some((address, None));
    };
    if address.ip().is_unspecified() {
        address.set_ip(loopback);
    }
    let number = parse_name(&peer).map_or(fd as u32, |(number, ..)| number);
    Some((address, Some((loopback, ephemeral_port(number)).into())))
}

/// Returns the name that the system call `call` reports for one end of a socket.
fn name_of(fd: c_int, call: c_long) -> Option<String> {
    // SAFETY: Zeros are a valid address, and the length is its size.
    let name = unsafe {
        let mut name: sockaddr_un = zeroed();
        let mut length = size_of_val(&name) as socklen_t;
        if real::unreported(call, fd, &raw mut name as usize, &raw mut length as usize) < 0 {
            return None;
        }
        name.sun_path.map(|byte| byte.to_ne_bytes()[0])
    };
    Some(str::from_utf8(&name).ok()?.trim_matches('\0').to_owned())
}

fn parse_name(name: &str) -> Option<(u32, &str, SocketAddr)> {
    let mut words = name.strip_prefix(listener())?.strip_prefix(' ')?.split(' ');
    Some((
        words.next()?.parse().ok()?,
        words.next()?,
        words.next()?.parse().ok()?,
    ))
}

fn set_name(fd: c_int, role: &str, address: SocketAddr) -> Option<String> {
    loop {
        let number = NAMED_SOCKETS.fetch_add(1, Relaxed);
        let text = format!("{} {number} {role} {address}", listener());
        let (name, length) = unix_address(&text);
        // SAFETY: The length is that of the address.
        match unsafe { real::bind(fd, (&raw const name).cast(), length) } {
            0 => return Some(text),
            // A socket from before an `exec` has that number.
            _ if real::errno() == libc::EADDRINUSE => {}
            _ => return None,
        }
    }
}

fn listener() -> &'static str {
    super::GUEST.get().map_or("", |guest| &guest.start.listener)
}
