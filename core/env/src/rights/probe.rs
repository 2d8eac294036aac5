//! The one place that asks the operating system for a thread's rights.
#![cfg_attr(
    unix,
    expect(
        unsafe_code,
        reason = "a crate of safe wrappers would make this one heavy"
    )
)]

use super::Rights;

#[cfg(target_os = "linux")]
pub(super) fn current_thread() -> Rights {
    let capabilities = effective_capabilities();
    Rights {
        is_root: is_root(),
        capabilities,
        owns_network: capabilities != 0 && owns("/proc/thread-self/ns/net"),
        owns_mounts: capabilities != 0 && owns("/proc/thread-self/ns/mnt"),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn current_thread() -> Rights {
    let is_root = is_root();
    Rights {
        is_root,
        capabilities: if is_root { u64::MAX } else { 0 },
        owns_network: true,
        owns_mounts: true,
    }
}

#[cfg(unix)]
fn is_root() -> bool {
    // SAFETY: POSIX declares it so, and it cannot fail. `uid_t` has 32 bits on Linux, macOS and
    // the BSDs.
    unsafe extern "C" {
        safe fn geteuid() -> u32;
    }
    geteuid() == 0
}

#[cfg(not(unix))]
fn is_root() -> bool {
    false
}

/// Returns the effective set by capget(2), which needs no `/proc`, or none if that is denied.
#[cfg(target_os = "linux")]
fn effective_capabilities() -> u64 {
    const VERSION_3: u32 = 0x2008_0522;
    const THIS_THREAD: u32 = 0;

    let mut header = [VERSION_3, THIS_THREAD];
    // The low and the high 32 bits of the effective, the permitted and the inheritable set.
    let mut halves = [[0_u32; 3]; 2];
    // SAFETY: both arrays have the layout of the structures of version 3, and outlive the call.
    unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), halves.as_mut_ptr()) };

    let [[low, ..], [high, ..]] = halves;
    u64::from(high) << 32 | u64::from(low)
}

/// Returns whether the namespace at `path` belongs to this thread's user namespace or to one inside
/// it. By ioctl_ns(2), the kernel refuses to open any other owner. Where it cannot be asked, the
/// answer is yes, and the operation itself reports a denial.
#[cfg(target_os = "linux")]
fn owns(path: &str) -> bool {
    use std::{
        fs::File,
        io,
        os::fd::{AsRawFd, FromRawFd, OwnedFd},
    };

    let Ok(namespace) = File::open(path) else {
        return true;
    };
    // SAFETY: the descriptor is open, and the request takes no argument.
    let owner = unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) };
    if owner < 0 {
        return io::Error::last_os_error().raw_os_error() != Some(libc::EPERM);
    }

    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    drop(unsafe { OwnedFd::from_raw_fd(owner) });
    true
}
