//! Reads and writes. One that waited in the kernel would stop all threads of a guest.

use super::{clocks::from_timeval, getrandom};
use crate::interposition::{
    guest::threads::{self, Outcome},
    real::{self, file},
};
use libc::{
    MSG_DONTWAIT, POLLIN, POLLOUT, c_int, c_short, c_void, iovec, msghdr, size_t, sockaddr,
    socklen_t, ssize_t,
};
use std::{
    fs::File,
    mem::{ManuallyDrop, zeroed},
    os::{
        fd::FromRawFd,
        unix::fs::{FileTypeExt, MetadataExt},
    },
    ptr, slice,
};

/// The numbers of /dev/random and /dev/urandom (random(4)).
const RANDOM_DEVICES: [u64; 2] = [0x108, 0x109];

/// The way in which a call on a descriptor waits.
enum Kind {
    /// It returns at once, or the thread is not scheduled.
    Immediate,
    Entropy,
    Socket,
    /// A pipe, or a file that behaves like one, such as an eventfd.
    Pipe,
}

pub unsafe fn read(fd: c_int, buffer: *mut c_void, length: size_t) -> ssize_t {
    match kind(fd) {
        Kind::Entropy => getrandom(buffer, length, 0),
        Kind::Socket | Kind::Pipe if length > 0 && !await_file(fd, POLLIN) => -1,
        _ => real::read(fd, buffer, length),
    }
}

pub unsafe fn __read_chk(fd: c_int, buffer: *mut c_void, length: size_t, room: size_t) -> ssize_t {
    if length > room {
        return real::__read_chk(fd, buffer, length, room);
    }
    read(fd, buffer, length)
}

pub unsafe fn readv(fd: c_int, parts: *const iovec, count: c_int) -> ssize_t {
    if would_block(fd, 0) && !await_file(fd, POLLIN) {
        return -1;
    }
    real::readv(fd, parts, count)
}

pub unsafe fn recv(fd: c_int, buffer: *mut c_void, length: size_t, flags: c_int) -> ssize_t {
    recvfrom(fd, buffer, length, flags, ptr::null_mut(), ptr::null_mut())
}

pub unsafe fn __recv_chk(
    fd: c_int,
    buffer: *mut c_void,
    length: size_t,
    room: size_t,
    flags: c_int,
) -> ssize_t {
    if length > room {
        return real::__recv_chk(fd, buffer, length, room, flags);
    }
    recv(fd, buffer, length, flags)
}

pub unsafe fn recvfrom(
    fd: c_int,
    buffer: *mut c_void,
    length: size_t,
    flags: c_int,
    from: *mut sockaddr,
    from_length: *mut socklen_t,
) -> ssize_t {
    pass_unless_scheduled!(recvfrom(fd, buffer, length, flags, from, from_length));
    let count = when_ready(fd, POLLIN, flags, &|| {
        real::recvfrom(fd, buffer, length, flags | MSG_DONTWAIT, from, from_length)
    });
    receive_rest(fd, &[part(buffer, length)], flags, count)
}

pub unsafe fn recvmsg(fd: c_int, message: *mut msghdr, flags: c_int) -> ssize_t {
    pass_unless_scheduled!(recvmsg(fd, message, flags));
    let count = when_ready(fd, POLLIN, flags, &|| {
        real::recvmsg(fd, message, flags | MSG_DONTWAIT)
    });
    receive_rest(fd, parts_of(&*message), flags, count)
}

pub unsafe fn write(fd: c_int, buffer: *const c_void, length: size_t) -> ssize_t {
    match kind(fd) {
        Kind::Socket => send(fd, buffer, length, 0),
        Kind::Pipe => write_pipe(fd, &[part(buffer, length)]),
        _ => real::write(fd, buffer, length),
    }
}

pub unsafe fn writev(fd: c_int, parts: *const iovec, count: c_int) -> ssize_t {
    let mut message: msghdr = zeroed();
    message.msg_iov = parts.cast_mut();
    message.msg_iovlen = count as usize;
    match kind(fd) {
        Kind::Socket if count > 0 => sendmsg(fd, &raw const message, 0),
        Kind::Pipe if count > 0 => write_pipe(fd, parts_of(&message)),
        _ => real::writev(fd, parts, count),
    }
}

pub unsafe fn send(fd: c_int, buffer: *const c_void, length: size_t, flags: c_int) -> ssize_t {
    sendto(fd, buffer, length, flags, ptr::null(), 0)
}

pub unsafe fn sendto(
    fd: c_int,
    buffer: *const c_void,
    length: size_t,
    flags: c_int,
    to: *const sockaddr,
    to_length: socklen_t,
) -> ssize_t {
    pass_unless_scheduled!(sendto(fd, buffer, length, flags, to, to_length));
    let count = when_ready(fd, POLLOUT, flags, &|| {
        real::sendto(fd, buffer, length, flags | MSG_DONTWAIT, to, to_length)
    });
    send_rest(fd, &[part(buffer, length)], flags, count)
}

pub unsafe fn sendmsg(fd: c_int, message: *const msghdr, flags: c_int) -> ssize_t {
    pass_unless_scheduled!(sendmsg(fd, message, flags));
    let count = when_ready(fd, POLLOUT, flags, &|| {
        real::sendmsg(fd, message, flags | MSG_DONTWAIT)
    });
    send_rest(fd, parts_of(&*message), flags, count)
}

/// A blocking send returns only when it has sent everything.
unsafe fn send_rest(fd: c_int, parts: &[iovec], flags: c_int, sent: ssize_t) -> ssize_t {
    if sent <= 0 {
        return sent;
    }
    complete(parts, sent as usize, &|buffer, length| {
        when_ready(fd, POLLOUT, flags, &|| {
            real::send(fd, buffer, length, flags | MSG_DONTWAIT)
        })
    })
}

unsafe fn receive_rest(fd: c_int, parts: &[iovec], flags: c_int, received: ssize_t) -> ssize_t {
    let wants_all = flags & (libc::MSG_WAITALL | libc::MSG_PEEK) == libc::MSG_WAITALL;
    if received <= 0 || !wants_all || option::<c_int>(fd, libc::SO_TYPE) != libc::SOCK_STREAM {
        return received;
    }
    complete(parts, received as usize, &|buffer, length| {
        recv(fd, buffer, length, flags & !libc::MSG_WAITALL)
    })
}

/// A pipe that is ready has room for `PIPE_BUF` bytes (pipe(7)).
unsafe fn write_pipe(fd: c_int, parts: &[iovec]) -> ssize_t {
    complete(parts, 0, &|buffer, length| {
        if !await_file(fd, POLLOUT) {
            return -1;
        }
        real::write(fd, buffer, length.min(libc::PIPE_BUF))
    })
}

/// Calls `transfer` for all bytes of `parts` after the first `done`, until it fails. Returns the
/// total, or the failure if that is zero.
unsafe fn complete(
    parts: &[iovec],
    mut done: usize,
    transfer: &dyn Fn(*mut c_void, usize) -> ssize_t,
) -> ssize_t {
    let mut start = 0;
    for part in parts {
        let end = start + part.iov_len;
        while done < end {
            match transfer(part.iov_base.byte_add(done - start), end - done) {
                count @ 1.. => done += count as usize,
                failure if done == 0 => return failure,
                _ => return done as ssize_t,
            }
        }
        start = end;
    }
    done as ssize_t
}

/// Repeats `attempt`, which never waits, for as long as the caller's own call would wait.
unsafe fn when_ready(
    fd: c_int,
    event: c_short,
    flags: c_int,
    attempt: &dyn Fn() -> ssize_t,
) -> ssize_t {
    loop {
        let count = attempt();
        let must_wait = count < 0 && real::errno() == libc::EAGAIN && would_block(fd, flags);
        if !must_wait || !await_file(fd, event) {
            return count;
        }
    }
}

/// Returns whether a call on `fd` could wait in the kernel, and so stop all threads of a guest.
pub(super) unsafe fn would_block(fd: c_int, flags: c_int) -> bool {
    threads::is_scheduled()
        && flags & libc::MSG_DONTWAIT == 0
        && libc::fcntl(fd, libc::F_GETFL) & libc::O_NONBLOCK == 0
}

/// Waits until `fd` is ready. Sets `errno` and returns false after a signal or a socket's timeout.
pub(super) unsafe fn await_file(fd: c_int, event: c_short) -> bool {
    let name = if event == POLLIN {
        libc::SO_RCVTIMEO
    } else {
        libc::SO_SNDTIMEO
    };
    let limit = Some(from_timeval(&option(fd, name))).filter(|limit| !limit.is_zero());
    let error = loop {
        match threads::wait_until(&|| real::is_any_ready(&mut [file(fd, event)]), limit) {
            Outcome::Over => return true,
            Outcome::Interrupted { restarts: true } if limit.is_none() => {}
            Outcome::Interrupted { .. } => break libc::EINTR,
            Outcome::TimedOut => break libc::EAGAIN,
        }
    };
    real::set_errno(error);
    false
}

/// Returns an option of a socket, or zeros for any other file.
unsafe fn option<T>(fd: c_int, name: c_int) -> T {
    let mut value: T = zeroed();
    let mut length = size_of::<T>() as socklen_t;
    real::getsockopt(
        fd,
        libc::SOL_SOCKET,
        name,
        (&raw mut value).cast(),
        &raw mut length,
    );
    value
}

unsafe fn kind(fd: c_int) -> Kind {
    // This is also the case for a descriptor that is not open.
    if !would_block(fd, 0) {
        return Kind::Immediate;
    }
    let Ok(file) = ManuallyDrop::new(File::from_raw_fd(fd)).metadata() else {
        return Kind::Immediate;
    };
    match file.file_type() {
        kind if kind.is_socket() => Kind::Socket,
        kind if kind.is_char_device() && RANDOM_DEVICES.contains(&file.rdev()) => Kind::Entropy,
        kind if kind.is_file() => Kind::Immediate,
        _ => Kind::Pipe,
    }
}

fn part(buffer: *const c_void, length: size_t) -> iovec {
    iovec {
        iov_base: buffer.cast_mut(),
        iov_len: length,
    }
}

unsafe fn parts_of(message: &msghdr) -> &[iovec] {
    match message.msg_iovlen {
        0 => &[],
        count => slice::from_raw_parts(message.msg_iov, count),
    }
}
