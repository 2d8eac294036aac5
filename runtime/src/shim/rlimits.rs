//! The resource limits that containers, host programs and their execs inherit from the shim.
//!
//! They are set once in the shim, so a pod has the same limits whether the agent was started from
//! a shell or by a service manager.

use nix::{
    errno::Errno,
    sys::resource::{RLIM_INFINITY, Resource, getrlimit, rlim_t, setrlimit},
};
use std::io;

/// Set in the environment of a shim that keeps the agent's limits.
pub(super) const INHERIT_VARIABLE: &str = "LUTHIER_SHIM_INHERITS_LIMITS";

/// The limit of open files under k3s, and the kernel's default for `fs.nr_open`.
const MAX_OPEN_FILES: rlim_t = 1 << 20;
const STACK_BYTES: rlim_t = 8 << 20;

/// Each resource with its soft and hard limit. Cgroups limit processes and memory instead.
const LIMITS: [(Resource, rlim_t, rlim_t); 8] = [
    (Resource::RLIMIT_NOFILE, MAX_OPEN_FILES, MAX_OPEN_FILES),
    (Resource::RLIMIT_STACK, STACK_BYTES, RLIM_INFINITY),
    (Resource::RLIMIT_CORE, 0, RLIM_INFINITY),
    (Resource::RLIMIT_NPROC, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_AS, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_DATA, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_CPU, RLIM_INFINITY, RLIM_INFINITY),
    (Resource::RLIMIT_FSIZE, RLIM_INFINITY, RLIM_INFINITY),
];

pub(super) fn are_inherited() -> bool {
    std::env::var_os(INHERIT_VARIABLE).is_some()
}

/// Sets the limits of this process. A hard limit that it may not raise caps both values.
pub(super) fn set() -> io::Result<()> {
    if are_inherited() {
        return Ok(());
    }

    for (resource, soft, hard) in LIMITS {
        match setrlimit(resource, soft, hard) {
            Err(Errno::EPERM) => {}
            other => {
                other?;
                continue;
            }
        }

        let (_, inherited) = getrlimit(resource)?;
        match setrlimit(resource, soft.min(inherited), hard.min(inherited)) {
            // `fs.nr_open` was lowered below the inherited limit, which then stays
            Ok(()) | Err(Errno::EPERM) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}
