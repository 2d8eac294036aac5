//! The passing of a descriptor over a Unix socket (`SCM_RIGHTS` in unix(7)).

use libc::{c_int, cmsghdr, iovec, msghdr};
use std::{
    io,
    mem::zeroed,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::net::UnixStream,
    },
};

#[repr(C)]
struct Rights {
    header: cmsghdr,
    fd: c_int,
}

/// Sends a copy of `fd`. It allocates nothing, and so works between fork and exec.
pub(super) fn send(socket: &UnixStream, fd: c_int) -> io::Result<()> {
    transfer(libc::SYS_sendmsg, socket, fd, libc::MSG_NOSIGNAL).map(drop)
}

/// Returns a descriptor that has arrived already.
pub(super) fn receive(socket: &UnixStream) -> Option<OwnedFd> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
    let fd = transfer(libc::SYS_recvmsg, socket, -1, flags).ok()?;
    // SAFETY: Nothing else owns the new descriptor.
    (fd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Makes `call` with a message of one byte and `fd`, and returns the descriptor that it then holds.
fn transfer(call: libc::c_long, socket: &UnixStream, fd: c_int, flags: c_int) -> io::Result<c_int> {
    let mut byte = 0_u8;
    let mut data = iovec {
        iov_base: (&raw mut byte).cast(),
        iov_len: 1,
    };
    // SAFETY: Zeros are valid headers, and the message points to locals of the stated sizes.
    unsafe {
        let mut rights = Rights {
            header: zeroed(),
            fd,
        };
        rights.header.cmsg_len = libc::CMSG_LEN(size_of::<c_int>() as u32) as usize;
        rights.header.cmsg_level = libc::SOL_SOCKET;
        rights.header.cmsg_type = libc::SCM_RIGHTS;

        let mut message: msghdr = zeroed();
        message.msg_iov = &raw mut data;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut rights).cast();
        message.msg_controllen = size_of::<Rights>();
        if libc::syscall(call, socket.as_raw_fd(), &raw mut message, flags) < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(rights.fd)
    }
}
