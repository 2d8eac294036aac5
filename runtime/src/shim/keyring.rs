//! The session keyring that containers and execs inherit from the shim (session-keyring(7)).
//!
//! A keyring's holder may read its keys, whatever the user or namespace, and the agent's may
//! hold a login's Kerberos tickets or disk keys. runc names a container's keyring, so that root in
//! any container can join it. Ours have no name, and so an exec gets one of its own.
//!
//! In a user namespace each keyring counts towards the user's quota of 200 keys, so the processes
//! of a pod share one.

use crate::{MappedIds, os};
use luthier_env::Rights;
use nix::errno::Errno;
use std::io;

/// Gives the shim an empty keyring for the next process that it starts, with any launcher.
pub(super) fn renew() -> io::Result<()> {
    // Programs then run as the agent's user, whose quota of 200 keys they would use up
    if !Rights::probe().is_root() || MappedIds::read().is_some() {
        return Ok(());
    }
    join_new()
}

/// Gives a new shim in a user namespace an empty keyring.
pub(super) fn renew_for_pod() -> io::Result<()> {
    MappedIds::of_namespace_root().map_or(Ok(()), |_| join_new())
}

fn join_new() -> io::Result<()> {
    let why = match os::join_new_session_keyring() {
        // The kernel has no keyrings, or a seccomp filter that the process inherits denies them
        Ok(()) | Err(Errno::ENOSYS | Errno::EPERM) => return Ok(()),
        Err(Errno::EDQUOT) => "too many keys; raise kernel.keys.maxkeys or root_maxkeys",
        Err(e) => e.desc(),
    };
    Err(io::Error::other(format!("create a session keyring: {why}")))
}
