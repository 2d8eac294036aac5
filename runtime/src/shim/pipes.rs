//! The owner of a container's pipes. Only the owner can open them again as `/dev/stdout`.

use nix::sys::stat::{SFlag, fstat};
use std::{
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::fchown,
    },
};

/// Gives the pipes among `streams` to the node's user `uid`. The node's `/dev/null` is left alone.
///
/// # Errors
/// The process may not change the owner.
pub fn chown_pipes(streams: &[OwnedFd], uid: u32) -> io::Result<()> {
    let mut pipes = streams.iter().filter(|fd| is_pipe(fd));
    pipes.try_for_each(|fd| fchown(fd, Some(uid), None))
}

/// Returns whether the descriptor is a pipe.
pub fn is_pipe(fd: impl AsFd) -> bool {
    fstat(fd).is_ok_and(|s| s.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFIFO.bits())
}
