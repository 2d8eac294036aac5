//! A container's terminal. The container's user must own it, or cannot open `/dev/stdout`.
#![allow(unsafe_code, reason = "the kernel returns descriptors as numbers")]

use nix::{
    errno::Errno,
    libc,
    sys::socket::{ControlMessageOwned, MsgFlags, recvmsg},
};
use std::{
    fs, io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::{
            fs::fchown,
            net::{UnixListener, UnixStream},
        },
    },
    path::{Path, PathBuf},
};

/// Makes the host user `uid` the owner of the PTY slave that belongs to the master `outer`.
pub(super) fn chown_terminal(outer: &OwnedFd, uid: u32) -> io::Result<()> {
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: it takes an integer and touches no memory.
    let inner = unsafe { libc::ioctl(outer.as_raw_fd(), libc::TIOCGPTPEER, flags) };
    let inner = Errno::result(inner)?;
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    fchown(unsafe { OwnedFd::from_raw_fd(inner) }, Some(uid), None)
}

/// The console socket, to which libcontainer sends the master of the container's PTY.
pub(super) struct Console {
    pub(super) path: PathBuf,
    listener: UnixListener,
}

impl Console {
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        let path = dir.join("tty");
        let _ = fs::remove_file(&path);
        // Its path may be longer than sockets allow
        std::env::set_current_dir(dir)?;
        let listener = UnixListener::bind("tty");
        std::env::set_current_dir("/")?;
        Ok(Self {
            path,
            listener: listener?,
        })
    }

    pub(super) fn receive(self) -> io::Result<OwnedFd> {
        let _ = fs::remove_file(&self.path);
        receive_terminal(&self.listener.accept()?.0)
    }
}

/// Receives the descriptor of a PTY master.
pub(super) fn receive_terminal(stream: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = nix::cmsg_space!([i32; 1]);
    let mut name = [0; 64];
    let mut parts = [io::IoSliceMut::new(&mut name)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let got = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    match got.cmsgs()?.next() {
        Some(ControlMessageOwned::ScmRights(fds)) if fds.len() == 1 => {
            // SAFETY: the kernel just created this descriptor, so it has no other owner.
            Ok(unsafe { OwnedFd::from_raw_fd(fds[0]) })
        }
        _ => Err(io::Error::other("no descriptor was sent")),
    }
}
