//! Safe wrappers for the system calls that need `unsafe`.
#![allow(
    unsafe_code,
    reason = "system calls without a safe wrapper; each block has a SAFETY comment"
)]

use luthier_env::forking::require_one_thread;
use nix::{
    NixPath,
    errno::Errno,
    fcntl::{FcntlArg, OFlag, fcntl},
    libc,
    sys::{
        signal::{SigHandler, Signal, signal},
        socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg},
    },
    unistd::ForkResult,
};
use std::{
    io::{self, IoSlice, IoSliceMut},
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        unix::{
            net::UnixDatagram,
            process::{CommandExt, ExitStatusExt},
        },
    },
    path::Path,
    process::{Command, ExitStatus},
};

/// Forks, or fails if the process has several threads.
fn fork() -> io::Result<ForkResult> {
    require_one_thread()?;
    // SAFETY: there is one thread, so no lock is held by one that the child does not have.
    Ok(unsafe { nix::unistd::fork() }?)
}

/// Forks, exits the parent and returns in the orphaned child.
///
/// The process must be single-threaded, so call this at the start of `main`.
pub(crate) fn daemonize() -> io::Result<()> {
    match fork()? {
        ForkResult::Child => Ok(()),
        // Skips exit handlers and buffer flushes, which now belong to the child
        // SAFETY: _exit has no conditions.
        ForkResult::Parent { .. } => unsafe { libc::_exit(0) },
    }
}

/// Forks, and returns whether this is the child. Only for processes of one thread.
pub(crate) fn fork_and_continue() -> io::Result<bool> {
    Ok(fork()?.is_child())
}

/// Returns the unused pages of the stack and the heap to the kernel.
#[inline(never)]
pub(crate) fn release_unused_memory() {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let stack = maps.lines().find(|line| line.ends_with(" [stack]"));
    let start = stack.and_then(|line| usize::from_str_radix(line.split_once('-')?.0, 16).ok());
    let page = page_bytes() as usize;
    // Two pages leave room for this frame and that of the call
    let end = ((&raw const page).addr() / page - 2) * page;
    // On another thread, whose stack lies below the main one, the range is empty
    if let Some(start) = start.filter(|start| *start < end) {
        // SAFETY: the stack grows down, so the range holds only frames that have returned.
        unsafe { libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_DONTNEED) };
    }
    drop(maps);
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes an integer and touches only free memory.
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Runs `f` in the child between fork and exec. The process must be single-threaded, so that `f`
/// need not be async-signal-safe.
pub(crate) fn before_exec(
    command: &mut Command,
    f: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
) -> io::Result<()> {
    require_one_thread()?;
    // SAFETY: there is one thread, so no lock is held by one that the child does not have.
    unsafe { command.pre_exec(f) };
    Ok(())
}

/// Runs `f` in a child process, which then exits, and returns the child's PID. The parent drops
/// `f`, and so closes the descriptors that it owns. Only for processes of one thread.
pub(crate) fn run_in_child(f: impl FnOnce()) -> io::Result<i32> {
    match fork()? {
        ForkResult::Parent { child } => Ok(child.as_raw()),
        ForkResult::Child => {
            // A panic must not unwind into the parent's code
            let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(f)).is_err();
            // SAFETY: _exit has no conditions.
            unsafe { libc::_exit(panicked.into()) }
        }
    }
}

/// Closes every descriptor, runs `f`, and exits.
///
/// # Safety
/// The process must have one thread, and `f` must use no descriptor.
pub(crate) unsafe fn close_all_and(f: fn()) -> ! {
    // SAFETY: this neither returns nor unwinds, so no owner of a descriptor uses or closes it again.
    unsafe {
        close_from(0);
        libc::_exit(std::panic::catch_unwind(f).is_err().into())
    }
}

/// # Safety
/// No owner of a descriptor from `first` on may use or close it again.
unsafe fn close_from(first: i32) {
    // SAFETY: the calls take integers, and the caller is responsible for the descriptors.
    unsafe {
        if libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) != 0 {
            // Before Linux 5.9
            for fd in first.into()..libc::sysconf(libc::_SC_OPEN_MAX) {
                libc::close(fd as i32);
            }
        }
    }
}

/// Returns the size of a memory page in bytes, which on aarch64 depends on the kernel's build.
pub(crate) fn page_bytes() -> u64 {
    // SAFETY: it takes an integer and touches no memory.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// Installs a seccomp filter in the calling thread.
pub(crate) fn install_seccomp(program: &[libc::sock_filter], flags: u32) -> io::Result<()> {
    let header = libc::sock_fprog {
        len: program.len().try_into().map_err(|_| Errno::EINVAL)?,
        filter: program.as_ptr().cast_mut(),
    };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: it copies the header and the program, which live until it returns.
    let done = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const header) };
    Ok(Errno::result(done).map(drop)?)
}

/// Drops each capability from the bounding set whose bit is not in `kept`.
pub(crate) fn limit_bounding_set(kept: u64) -> io::Result<()> {
    for number in (0..64).filter(|number| kept >> number & 1 == 0) {
        // SAFETY: it takes integers and touches no memory.
        let done = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, number as libc::c_ulong, 0, 0, 0) };
        match Errno::result(done) {
            // The kernel has no capabilities beyond this number
            Err(Errno::EINVAL) => break,
            other => drop(other?),
        }
    }
    Ok(())
}

/// Sets the permitted and effective capabilities, and clears the inheritable and ambient ones.
pub(crate) fn set_capabilities(permitted: u64, effective: u64) -> io::Result<()> {
    const VERSION_3: u32 = 0x2008_0522;
    let mut header = [VERSION_3, 0];
    let data = [0, 32].map(|shift| [(effective >> shift) as u32, (permitted >> shift) as u32, 0]);
    // SAFETY: both arrays have the layout of capset(2), and live until it returns.
    let done = unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), data.as_ptr()) };
    Ok(Errno::result(done).map(drop)?)
}

/// Replaces the session keyring of the calling thread with an empty one that has no name.
pub(crate) fn join_new_session_keyring() -> nix::Result<()> {
    let name = std::ptr::null::<libc::c_char>();
    // SAFETY: without a name it touches no memory.
    let done = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, name) };
    Errno::result(done).map(drop)
}

/// Returns a detached bind mount of `path`.
pub(crate) fn clone_mount(path: &Path) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: it reads one string, which lives until it returns.
    let fd = path.with_nix_path(|path| unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)
    })?;
    let fd = Errno::result(fd)?;
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Makes the mount at `path` and all below it read-only, and keeps later mounts out of them.
pub(crate) fn set_read_only_recursively(path: &Path) -> io::Result<()> {
    // struct mount_attr: set, clear, propagation, user namespace
    let attributes = [libc::MOUNT_ATTR_RDONLY, 0, libc::MS_PRIVATE as _, 0];
    // SAFETY: it reads one string and the attributes, which live until it returns.
    let done = path.with_nix_path(|path| unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            libc::AT_RECURSIVE,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    })?;
    Ok(Errno::result(done).map(drop)?)
}

/// Restores the default action of a signal, also of those that libc reserves for itself.
pub(crate) fn default_action(number: i32) -> io::Result<()> {
    // All zeros are SIG_DFL without flags or mask, in every layout of the kernel's struct
    let (action, none) = ([0u64; 8], std::ptr::null_mut::<u8>());
    let mask_bytes = size_of::<u64>();
    // SAFETY: it reads one sigaction, which is smaller than `action`, and installs no handler.
    let done = unsafe {
        libc::syscall(
            libc::SYS_rt_sigaction,
            number,
            action.as_ptr(),
            none,
            mask_bytes,
        )
    };
    Ok(Errno::result(done).map(drop)?)
}

/// Ignores a signal.
pub(crate) fn ignore_signal(which: Signal) -> io::Result<()> {
    // SAFETY: it installs no handler.
    unsafe { signal(which, SigHandler::SigIgn) }?;
    Ok(())
}

/// Sends a signal by number. nix has no names for real-time signals.
pub(crate) fn send_signal(pid: i32, number: i32) -> io::Result<()> {
    // SAFETY: it takes integers and touches no memory.
    Ok(Errno::result(unsafe { libc::kill(pid, number) }).map(drop)?)
}

/// Reaps a child that has ended, if there is one. nix loses one that died of a real-time signal.
pub(crate) fn reap_child() -> Option<(i32, ExitStatus)> {
    let mut status = 0;
    // SAFETY: it writes one integer, which lives until it returns.
    let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
    (pid > 0).then(|| (pid, ExitStatus::from_raw(status)))
}

/// Brings up `lo` in the caller's network namespace.
pub(crate) fn loopback_up() -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    // SAFETY: ifreq is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&[b'l' as _, b'o' as _]);
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_LOOPBACK) as _;
    // SAFETY: it reads one ifreq, which lives until it returns.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request) };
    Ok(Errno::result(done).map(drop)?)
}

/// Returns whether the kernel has `mount_setattr`, which creates idmapped mounts.
pub(crate) fn has_mount_setattr() -> bool {
    let none = std::ptr::null::<u8>();
    // SAFETY: it rejects the size 0 before it reads any memory.
    let done = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, none, 0, none, 0usize) };
    Errno::result(done) == Err(Errno::EINVAL)
}

/// Makes standard input the controlling terminal of this session.
pub(crate) fn set_controlling_terminal() -> io::Result<()> {
    // SAFETY: it takes an integer and touches no memory.
    match unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets a terminal's window size in characters.
pub(crate) fn set_window_size(terminal: &impl AsFd, columns: u16, rows: u16) -> io::Result<()> {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: it reads one winsize, which lives until it returns.
    match unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets `O_NONBLOCK`, which affects all descriptors of the same open file.
pub(crate) fn set_nonblocking(fd: &impl AsFd) -> io::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Sends bytes and descriptors, and returns the number of bytes sent.
pub(crate) fn send(socket: &impl AsFd, bytes: &[u8], fds: &[OwnedFd]) -> io::Result<usize> {
    let raw: Vec<_> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&raw)];
    Ok(sendmsg::<()>(
        socket.as_fd().as_raw_fd(),
        &[IoSlice::new(bytes)],
        if fds.is_empty() { &[] } else { &rights },
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?)
}

/// Receives bytes and any attached descriptors, and returns the number of bytes received.
pub(crate) fn receive(
    socket: &impl AsFd,
    buffer: &mut [u8],
    fds: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut space = nix::cmsg_space!([i32; 8]);
    let mut parts = [IoSliceMut::new(buffer)];
    let got = recvmsg::<()>(
        socket.as_fd().as_raw_fd(),
        &mut parts,
        Some(&mut space),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;
    for message in got.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw) = message {
            // SAFETY: the kernel just created these descriptors, so they have no other owner.
            fds.extend(
                raw.into_iter()
                    .map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }),
            );
        }
    }
    Ok(got.bytes)
}

/// Registers an open file with tokio's reactor.
pub(crate) fn register_async(
    file: std::fs::File,
) -> io::Result<tokio::io::unix::AsyncFd<std::fs::File>> {
    // SAFETY: a File owns its descriptor and never changes it, and it stays in the AsyncFd.
    unsafe { tokio::io::unix::AsyncFd::register(file) }.map_err(Into::into)
}

/// Checks that this process may create the given namespaces. A temporary thread creates them, so
/// the rest of the process is unaffected.
pub(crate) fn may_unshare(which: nix::sched::CloneFlags) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("try namespaces".into());
    let tried = thread.spawn(move || nix::sched::unshare(which))?.join();
    tried.map_err(|_| io::Error::other("the thread that probes namespaces panicked"))??;
    Ok(())
}
