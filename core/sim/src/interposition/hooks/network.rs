//! Names, addresses and connections.

use super::transfers::{await_file, would_block};
use crate::{
    ambient,
    interposition::{
        address::{decode, encode},
        guest::{self, sockets},
        real::{self, Text, fail},
    },
};
use libc::{addrinfo, c_char, c_int, c_void, size_t, sockaddr, socklen_t};
use std::ffi::{CStr, CString};

pub unsafe fn getaddrinfo(
    host: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    found: *mut *mut addrinfo,
) -> c_int {
    if host.is_null() {
        real::getaddrinfo(host, service, hints, found)
    } else if is_forbidden(|| format!("looked up the host {:?}", CStr::from_ptr(host))) {
        libc::EAI_NONAME
    } else if guest::ambient().is_some() {
        sockets::resolve(CStr::from_ptr(host), service, hints, found)
    } else {
        real::getaddrinfo(host, service, hints, found)
    }
}

pub unsafe fn gethostbyname(host: Text) -> *mut c_void {
    real::gethostbyname(numeric(host).as_deref().map_or(host, CStr::as_ptr))
}

pub unsafe fn gethostbyname_r(
    host: Text,
    entry: *mut c_void,
    buffer: *mut c_void,
    length: size_t,
    found: *mut c_void,
    error: *mut c_int,
) -> c_int {
    let numeric = numeric(host);
    let host = numeric.as_deref().map_or(host, CStr::as_ptr);
    real::gethostbyname_r(host, entry, buffer, length, found, error)
}

pub unsafe fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
    if !matches!(family, libc::AF_INET | libc::AF_INET6) {
        real::socket(family, kind, protocol)
    } else if is_forbidden(|| "opened a socket".to_owned()) {
        fail(libc::EACCES)
    } else if guest::ambient().is_some() {
        sockets::open(kind)
    } else {
        real::socket(family, kind, protocol)
    }
}

pub unsafe fn bind(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    match guest::ambient().and_then(|_| decode(address, length)) {
        Some(address) => sockets::bind(fd, address),
        None => real::bind(fd, address, length),
    }
}

pub unsafe fn connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    if is_forbidden(|| "connected a socket".to_owned()) {
        return fail(libc::EACCES);
    }
    if guest::ambient().is_none() {
        return real::connect(fd, address, length);
    }
    match decode(address, length) {
        Some(address) => sockets::connect(fd, address),
        None => fail(libc::EACCES),
    }
}

pub unsafe fn accept(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    accept4(fd, address, length, 0)
}

pub unsafe fn accept4(
    fd: c_int,
    address: *mut sockaddr,
    length: *mut socklen_t,
    flags: c_int,
) -> c_int {
    if would_block(fd, 0) && !await_file(fd, libc::POLLIN) {
        return -1;
    }

    let room = if address.is_null() {
        None
    } else {
        length.as_ref().copied()
    };
    let accepted = real::accept4(fd, address, length, flags);
    if let Some(room) = room
        && accepted >= 0
        && guest::ambient().is_some()
    {
        *length = room;
        getpeername(accepted, address, length);
    }
    accepted
}

pub unsafe fn getsockname(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    match guest::ambient().and_then(|_| sockets::ends(fd)) {
        Some((local, _)) => encode(local, address, length),
        None => real::getsockname(fd, address, length),
    }
}

pub unsafe fn getpeername(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    match guest::ambient().and_then(|_| sockets::ends(fd)?.1) {
        Some(peer) => encode(peer, address, length),
        None => real::getpeername(fd, address, length),
    }
}

pub unsafe fn getsockopt(
    fd: c_int,
    level: c_int,
    name: c_int,
    value: *mut c_void,
    length: *mut socklen_t,
) -> c_int {
    let result = real::getsockopt(fd, level, name, value, length);
    if result < 0 && is_option_of_tcp() {
        value.cast::<u8>().write_bytes(0, *length as usize);
        return 0;
    }
    result
}

pub unsafe fn setsockopt(
    fd: c_int,
    level: c_int,
    name: c_int,
    value: *const c_void,
    length: socklen_t,
) -> c_int {
    let result = real::setsockopt(fd, level, name, value, length);
    if result < 0 && is_option_of_tcp() {
        0
    } else {
        result
    }
}

/// Returns whether an option has just failed because a Unix socket stands in for one of TCP.
fn is_option_of_tcp() -> bool {
    guest::ambient().is_some() && real::errno() == libc::EOPNOTSUPP
}

unsafe fn numeric(host: Text) -> Option<CString> {
    guest::ambient().and_then(|_| sockets::numeric_host(CStr::from_ptr(host)))
}

/// Fails the simulation of this thread, if it may not use sockets.
fn is_forbidden(action: impl FnOnce() -> String) -> bool {
    let Some(monitor) = ambient::enclosing().and_then(|run| run.confined.clone()) else {
        return false;
    };
    let message = format!(
        "a task {}, but no connection may leave the run. Start that program with `process_main`, \
         whose connections lead to the test cluster and to mocks. For a real service, add \
         `with_real_io()` to the builder of this run",
        action()
    );
    monitor.report_socket(message);
    true
}
