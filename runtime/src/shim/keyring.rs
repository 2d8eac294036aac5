//! The session keyring that containers and execs inherit from the shim (session-keyring(7)).
//!
//! A keyring's holder may read its keys, whatever the user or namespace, and the agent's may
//! hold a login's Kerberos tickets or disk keys. runc names a container's keyring, so that root in
//! any container can join it. Ours have no name, and so an exec gets one of its own.

use crate::os;
use nix::{errno::Errno, unistd::geteuid};
use std::io;

/// Gives the shim an empty keyring for the next process that it starts, with any launcher.
pub(super) fn renew() -> io::Result<()> {
    // Programs then run as the agent's user, whose quota of 200 keys they would use up
    if !geteuid().is_root() {
        return Ok(());
    }

    let why = match os::join_new_session_keyring() {
        // The kernel has no keyrings, or a seccomp filter that the process inherits denies them
        Ok(()) | Err(Errno::ENOSYS | Errno::EPERM) => return Ok(()),
        Err(Errno::EDQUOT) => "too many keys; raise kernel.keys.maxkeys or root_maxkeys",
        Err(e) => e.desc(),
    };
    Err(io::Error::other(format!("create a session keyring: {why}")))
}
