//! The network of a guest.
//!
//! Each TCP socket is really a Unix socket, and each connection leads to the simulation. A socket's
//! abstract name (unix(7)) holds the address that the program gave, so no table has to follow `dup`
//! and `close`, and two guests can listen on one port.

use super::control;
use crate::interposition::{
    protocol::{ACCEPTED, Report},
    real::{self, fail},
};
use libc::{addrinfo, c_char, c_int, sockaddr, sockaddr_in, sockaddr_in6, sockaddr_un, socklen_t};
use std::{
    ffi::{CStr, CString},
    io,
    mem::{offset_of, zeroed},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ptr,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

/// Names resolve to consecutive addresses of the range for benchmarks (RFC 2544).
const FIRST_ADDRESS: u32 = Ipv4Addr::new(198, 18, 0, 1).to_bits();
const MAX_NAMES: usize = 100_000;
const FIRST_EPHEMERAL_PORT: u32 = 32_768;
const EPHEMERAL_PORTS: u32 = 28_000;
/// The roles of the address in a socket's name.
const LOCAL: &str = "at";
const PEER: &str = "to";

/// The name of the simulation's listener.
static LISTENER: OnceLock<String> = OnceLock::new();
static NAMES: Mutex<Vec<String>> = Mutex::new(Vec::new());
static NAMED_SOCKETS: AtomicU32 = AtomicU32::new(0);

/// Leads connections to `listener`. The kernel refuses all other network sockets, also to code that
/// bypasses the hooks and to subprocesses (seccomp(2)).
pub(super) fn confine(listener: String) -> io::Result<()> {
    LISTENER.get_or_init(|| listener);
    let instruction = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |at: usize| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, at as u32, 0, 0);
    let skip = |k, if_equal, or| instruction(libc::BPF_JMP | libc::BPF_JEQ, k, if_equal, or);
    let verdict = |action| instruction(libc::BPF_RET, action, 0, 0);
    let low_half = if cfg!(target_endian = "big") { 4 } else { 0 };
    let mut filter = [
        load(offset_of!(libc::seccomp_data, nr)),
        skip(libc::SYS_socket as u32, 0, 4),
        load(offset_of!(libc::seccomp_data, args) + low_half),
        skip(libc::AF_UNIX as u32, 2, 0),
        skip(libc::AF_NETLINK as u32, 1, 0),
        verdict(libc::SECCOMP_RET_ERRNO | libc::EACCES as u32),
        verdict(libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let mode = libc::SECCOMP_MODE_FILTER as usize;
    // SAFETY: The program outlives the call, which copies it.
    let is_confined = unsafe {
        libc::prctl(
            libc::PR_SET_NO_NEW_PRIVS,
            1_usize,
            0_usize,
            0_usize,
            0_usize,
        ) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) == 0
    };
    if is_confined {
        return Ok(());
    }
    let cause = io::Error::last_os_error();
    let message = format!("cannot install the seccomp filter that forbids sockets: {cause}");
    Err(io::Error::new(cause.kind(), message))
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
    let address = host.to_str().ok().and_then(address_of);
    let Some(text) = address.and_then(|address| CString::new(address.to_string()).ok()) else {
        return libc::EAI_NONAME;
    };
    // SAFETY: The caller's pointers are valid. The C library builds the list, since it frees it.
    unsafe {
        let mut hints = hints.as_ref().copied().unwrap_or_else(|| zeroed());
        hints.ai_flags = (hints.ai_flags | libc::AI_NUMERICHOST) & !libc::AI_ADDRCONFIG;
        real::getaddrinfo(text.as_ptr(), service, &raw const hints, found)
    }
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
fn host_of(address: SocketAddr) -> String {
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

pub(in crate::interposition) fn bind(fd: c_int, address: SocketAddr) -> c_int {
    set_name(fd, LOCAL, address)
}

pub(in crate::interposition) fn connect(fd: c_int, address: SocketAddr) -> c_int {
    // This fails for a socket that the program has bound, which then keeps its name.
    set_name(fd, PEER, address);
    let (name, length) = unix_address(listener());
    // SAFETY: The length is that of the address.
    if unsafe { real::connect(fd, (&raw const name).cast(), length) } < 0 {
        return -1;
    }
    if control::ask(&Report::Connect(host_of(address))) != ACCEPTED {
        return fail(libc::ECONNREFUSED);
    }
    0
}

/// Returns the local address of a TCP socket, and that of its peer if it has one.
pub(in crate::interposition) fn ends(fd: c_int) -> Option<(SocketAddr, Option<SocketAddr>)> {
    // SAFETY: Zeros are a valid address, and the length is its size.
    let name = unsafe {
        let mut name: sockaddr_un = zeroed();
        let mut length = size_of_val(&name) as socklen_t;
        real::getsockname(fd, (&raw mut name).cast(), &raw mut length);
        name.sun_path.map(|byte| byte.to_ne_bytes()[0])
    };
    let name = str::from_utf8(&name).ok()?.trim_matches('\0');
    let mut words = name.strip_prefix(listener())?.split_whitespace();
    let number: u32 = words.next()?.parse().ok()?;
    let role = words.next()?;
    let mut address: SocketAddr = words.next()?.parse().ok()?;

    let ephemeral = (FIRST_EPHEMERAL_PORT + number % EPHEMERAL_PORTS) as u16;
    if role == PEER {
        return Some(((Ipv4Addr::LOCALHOST, ephemeral).into(), Some(address)));
    }
    if address.port() == 0 {
        address.set_port(ephemeral);
    }
    Some((address, None))
}

fn set_name(fd: c_int, role: &str, address: SocketAddr) -> c_int {
    let number = NAMED_SOCKETS.fetch_add(1, Relaxed);
    let (name, length) = unix_address(&format!("{} {number} {role} {address}", listener()));
    // SAFETY: The length is that of the address.
    unsafe { real::bind(fd, (&raw const name).cast(), length) }
}

fn listener() -> &'static str {
    LISTENER.get().map_or("", String::as_str)
}

fn unix_address(name: &str) -> (sockaddr_un, socklen_t) {
    // SAFETY: Zeros are a valid address.
    let mut address: sockaddr_un = unsafe { zeroed() };
    address.sun_family = libc::AF_UNIX as _;
    let mut length = offset_of!(sockaddr_un, sun_path) + 1;
    for (place, byte) in address.sun_path[1..].iter_mut().zip(name.bytes()) {
        *place = c_char::from_ne_bytes([byte]);
        length += 1;
    }
    (address, length as socklen_t)
}

/// Reads an IP address with its port. Returns `None` for any other family.
///
/// # Safety
/// `address` must point to `length` bytes.
pub(in crate::interposition) unsafe fn decode(
    address: *const sockaddr,
    length: socklen_t,
) -> Option<SocketAddr> {
    let length = length as usize;
    if length < size_of::<sockaddr_in>() {
        return None;
    }
    // SAFETY: Each read is within the length.
    unsafe {
        let v4 = address.cast::<sockaddr_in>().read_unaligned();
        match c_int::from(v4.sin_family) {
            libc::AF_INET => Some((v4.sin_addr.s_addr.to_ne_bytes(), v4.sin_port.to_be()).into()),
            libc::AF_INET6 if length >= size_of::<sockaddr_in6>() => {
                let v6 = address.cast::<sockaddr_in6>().read_unaligned();
                Some((v6.sin6_addr.s6_addr, v6.sin6_port.to_be()).into())
            }
            _ => None,
        }
    }
}

/// Writes an address as getsockname(2) does.
///
/// # Safety
/// `out` must point to as many bytes as `length` holds.
pub(in crate::interposition) unsafe fn encode(
    address: SocketAddr,
    out: *mut sockaddr,
    length: *mut socklen_t,
) -> c_int {
    // SAFETY: Zeros are valid addresses, and the copy is within both lengths.
    unsafe {
        let write = |source: *const u8, size: usize| {
            ptr::copy_nonoverlapping(source, out.cast(), size.min(*length as usize));
            *length = size as socklen_t;
        };
        match address.ip() {
            IpAddr::V4(ip) => {
                let mut v4: sockaddr_in = zeroed();
                v4.sin_family = libc::AF_INET as _;
                v4.sin_port = address.port().to_be();
                v4.sin_addr.s_addr = ip.to_bits().to_be();
                write((&raw const v4).cast(), size_of_val(&v4));
            }
            IpAddr::V6(ip) => {
                let mut v6: sockaddr_in6 = zeroed();
                v6.sin6_family = libc::AF_INET6 as _;
                v6.sin6_port = address.port().to_be();
                v6.sin6_addr.s6_addr = ip.octets();
                write((&raw const v6).cast(), size_of_val(&v6));
            }
        }
    }
    0
}
