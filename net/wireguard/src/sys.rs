//! The system calls that have no safe wrapper.
#![allow(
    unsafe_code,
    reason = "nix wraps neither these ioctls nor IP_MTU_DISCOVER"
)]

use nix::{errno::Errno, libc};
use std::{
    fs::{File, OpenOptions},
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::OpenOptionsExt,
    },
};

pub(crate) const TUN_PATH: &str = "/dev/net/tun";

/// Opens the TUN interface `name`, which is created if it is missing, for calls that do not block.
///
/// The interface outlives the descriptor. So its routes stay and drop their packets while no
/// process has it open, and the connections that are masqueraded behind it survive a restart.
pub(crate) fn open_tun(name: &str) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK);
    let file = options.open(TUN_PATH)?;

    // SAFETY: `ifreq` is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let room = &mut request.ifr_name[..libc::IFNAMSIZ - 1];
    for (to, from) in room.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;

    let descriptor = file.as_raw_fd();
    // SAFETY: the call reads and writes one `ifreq`, which outlives it.
    Errno::result(unsafe { libc::ioctl(descriptor, libc::TUNSETIFF, &raw mut request) })?;
    let persist: libc::c_ulong = 1;
    // SAFETY: the argument is a number.
    Errno::result(unsafe { libc::ioctl(descriptor, libc::TUNSETPERSIST, persist) })?;
    Ok(file)
}

/// Lets routers fragment the socket's IPv4 packets, as the kernel's WireGuard does. A path with a
/// smaller MTU then works even if it loses ICMP.
pub(crate) fn allow_fragmentation(socket: impl AsFd) -> io::Result<()> {
    let value: libc::c_int = libc::IP_PMTUDISC_DONT;
    // SAFETY: the call reads as many bytes as `value` has.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    Errno::result(result)?;
    Ok(())
}
