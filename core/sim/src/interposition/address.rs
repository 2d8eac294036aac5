//! Socket addresses in the form of the C library.

use libc::{c_char, c_int, sockaddr, sockaddr_in, sockaddr_in6, sockaddr_un, socklen_t};
use std::{
    mem::{offset_of, zeroed},
    net::{IpAddr, SocketAddr},
    ptr,
};

const FIRST_EPHEMERAL_PORT: u32 = 32_768;
const EPHEMERAL_PORTS: u32 = 28_000;

/// Returns the port of the socket with this number, which has chosen none.
pub(super) fn ephemeral_port(number: u32) -> u16 {
    (FIRST_EPHEMERAL_PORT + number % EPHEMERAL_PORTS) as u16
}

/// Returns the abstract address (unix(7)) with this name, and its length.
pub(super) fn unix_address(name: &str) -> (sockaddr_un, socklen_t) {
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
pub(super) unsafe fn decode(address: *const sockaddr, length: socklen_t) -> Option<SocketAddr> {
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
pub(super) unsafe fn encode(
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
