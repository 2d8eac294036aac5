//! The rights of a process, by capabilities(7) and user_namespaces(7).

mod probe;
#[cfg(test)]
mod tests;

use std::{error::Error, fmt, io};

/// The rights that a thread had when it was [probed](Self::probe).
///
/// Ask [`require`](Self::require) before creating something, [`has`](Self::has) before removing
/// it, and [`is_root`](Self::is_root) only about identity: whose paths, files and units to use.
///
/// # Caveats
/// Rights change when a process enters a user namespace or changes its user, and when a thread
/// enters a network or mount namespace. So no value is kept for the whole process. A part probes
/// when it opens or an operation begins, on the thread that will act, and passes the value down.
///
/// A seccomp filter or a security module can still deny what a capability allows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    is_root: bool,
    /// The effective set, with one bit for each capability's number.
    capabilities: u64,
    /// Whether the capabilities apply to the thread's network namespace. They do not if it belongs
    /// to an outer user namespace.
    owns_network: bool,
    /// The same for the thread's mount namespace.
    owns_mounts: bool,
}

/// Something that only a privileged process may do.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Right {
    /// Creating namespaces, and mounting in them.
    Namespaces,
    /// Mounting and unmounting in the current mount namespace.
    Mounts,
    /// Changing interfaces and routes, and listing or changing nftables, in the current network
    /// namespace.
    Network,
    /// Listening on a port below 1024 in the current network namespace.
    LowPorts,
    /// Giving a file to another user or group.
    Owners,
    /// Reading and writing files whatever their mode.
    AllFiles,
    /// Starting a program as another user, giving it its streams, and stopping it again.
    OtherUsers,
}

/// The reason why a process lacks a [`Right`]. It displays as what is needed, after "requires".
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MissingRight(Lack);

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Lack {
    Root,
    /// Root lacks these capabilities.
    Capabilities(u64),
    /// Root has these capabilities only in a user namespace that does not own the resource.
    InOuterNamespace(u64),
}

// The numbers are those of linux/capability.h.
const CHOWN: u64 = 1 << 0;
const DAC_OVERRIDE: u64 = 1 << 1;
const KILL: u64 = 1 << 5;
const SETGID: u64 = 1 << 6;
const SETUID: u64 = 1 << 7;
const NET_BIND_SERVICE: u64 = 1 << 10;
const NET_ADMIN: u64 = 1 << 12;
const SYS_ADMIN: u64 = 1 << 21;

const NAMES: [(u64, &str); 8] = [
    (CHOWN, "CHOWN"),
    (DAC_OVERRIDE, "DAC_OVERRIDE"),
    (KILL, "KILL"),
    (SETGID, "SETGID"),
    (SETUID, "SETUID"),
    (NET_BIND_SERVICE, "NET_BIND_SERVICE"),
    (NET_ADMIN, "NET_ADMIN"),
    (SYS_ADMIN, "SYS_ADMIN"),
];

impl Rights {
    /// Reads the rights of the calling thread. On a Unix without capabilities, UID 0 has all
    /// rights. On any other system, no process has any.
    pub fn probe() -> Self {
        probe::current_thread()
    }

    /// Returns the rights of a process with just the capabilities of `rights`, to test a decision.
    pub fn of(is_root: bool, rights: &[Right]) -> Self {
        let capabilities = rights.iter().map(|right| right.capabilities());
        Self {
            is_root,
            capabilities: capabilities.fold(0, |all, more| all | more),
            owns_network: true,
            owns_mounts: true,
        }
    }

    /// Returns whether the effective UID is 0, in any user namespace. That implies no right.
    pub fn is_root(self) -> bool {
        self.is_root
    }

    /// Returns the effective set, with one bit for each capability's number.
    pub fn capabilities(self) -> u64 {
        self.capabilities
    }

    /// Returns whether the kernel grants `right`, to whichever user.
    pub fn has(self, right: Right) -> bool {
        right.capabilities() & !self.capabilities == 0 && self.owns_subject_of(right)
    }

    /// Checks that this process is root and has `right`.
    ///
    /// Another user's capabilities do not suffice to create things: cgroups, sysctls and `/run`
    /// belong to root, and the programs that a node starts do not inherit file capabilities.
    ///
    /// # Errors
    /// Returns the missing right. For root, that is always a capability.
    pub fn require(self, right: Right) -> Result<(), MissingRight> {
        let needed = right.capabilities();
        let lack = if !self.is_root {
            Lack::Root
        } else if needed & !self.capabilities != 0 {
            Lack::Capabilities(needed & !self.capabilities)
        } else if !self.owns_subject_of(right) {
            Lack::InOuterNamespace(needed)
        } else {
            return Ok(());
        };
        Err(MissingRight(lack))
    }

    /// Adds what is missing to the error of an operation that needs `right`, if it was denied.
    pub fn explain(self, right: Right, error: io::Error) -> io::Error {
        let is_explained = error.kind() == io::ErrorKind::PermissionDenied && !self.has(right);
        match self.require(right) {
            Err(missing) if is_explained => {
                io::Error::new(error.kind(), format!("{error}: that requires {missing}"))
            }
            _ => error,
        }
    }

    fn owns_subject_of(self, right: Right) -> bool {
        match right {
            Right::Network | Right::LowPorts => self.owns_network,
            Right::Mounts => self.owns_mounts,
            Right::Namespaces | Right::Owners | Right::AllFiles | Right::OtherUsers => true,
        }
    }
}

impl Right {
    fn capabilities(self) -> u64 {
        match self {
            Self::Namespaces | Self::Mounts => SYS_ADMIN,
            Self::Network => NET_ADMIN,
            Self::LowPorts => NET_BIND_SERVICE,
            Self::Owners => CHOWN,
            Self::AllFiles => DAC_OVERRIDE,
            Self::OtherUsers => CHOWN | KILL | SETGID | SETUID,
        }
    }
}

impl fmt::Display for MissingRight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Lack::Root => f.write_str("root"),
            Lack::Capabilities(set) => write!(
                f,
                "{} (in a container, {} or --privileged)",
                list(set, "CAP_", ", "),
                list(set, "--cap-add=", " ")
            ),
            Lack::InOuterNamespace(set) => {
                let names = list(set, "CAP_", ", ");
                write!(
                    f,
                    "{names} on the machine, and not only in this user namespace"
                )
            }
        }
    }
}

impl Error for MissingRight {}

/// Joins the names of a set of capabilities, each with `prefix`.
fn list(set: u64, prefix: &str, separator: &str) -> String {
    let members = NAMES.iter().filter(|(bit, _)| set & bit != 0);
    Vec::from_iter(members.map(|(_, name)| format!("{prefix}{name}"))).join(separator)
}
