//! Seccomp profiles: the default one, those in files, and their compilation to BPF.

mod compile;
mod default;
mod profile;
mod syscalls;
#[cfg(test)]
mod tests;

use super::CapabilitySet;
use crate::{ContainerConfig, Seccomp, os};
use nix::libc;
use seccompiler::SeccompCmpOp;
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};
use syscalls::{Abi, Syscall};

/// The largest profile that is read. Docker's default has 13 KiB.
const MAX_PROFILE_BYTES: u64 = 1 << 20;

/// A compiled seccomp profile.
///
/// Profiles in files have the JSON form of the OCI runtime specification or of Docker. Where
/// several rules match a call, the most restrictive action counts. If the default action denies,
/// calls newer than all that the profile names fail with `ENOSYS`, so that C libraries fall back to
/// older ones. 32-bit calls are filtered too if the profile lists their architecture, and otherwise
/// kill the process. x32 calls always fail with `ENOSYS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeccompFilter {
    /// The fields of each `sock_filter`.
    program: Vec<(u16, u8, u8, u32)>,
    flags: u32,
}

/// A profile, reduced to what applies to one container.
#[derive(Debug)]
struct Policy {
    default: Action,
    /// The filtered ABIs, with the native one first.
    abis: Vec<Abi>,
    rules: Vec<Rule>,
    flags: u32,
}

#[derive(Clone, Debug)]
struct Rule {
    syscall: &'static Syscall,
    /// All must hold: the argument's index, the comparison and the value.
    conditions: Vec<(u8, SeccompCmpOp, u64)>,
    action: Action,
}

/// A filter's return value (seccomp(2)).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Action(u32);

impl Action {
    const ALLOW: Self = Self(libc::SECCOMP_RET_ALLOW);
    const KILL: Self = Self(libc::SECCOMP_RET_KILL_PROCESS);
    const ENOSYS: Self = Self(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32);
    const EPERM: Self = Self(libc::SECCOMP_RET_ERRNO | libc::EPERM as u32);

    /// Orders actions as the kernel does, the most restrictive first.
    fn rank(self) -> i32 {
        (self.0 & libc::SECCOMP_RET_ACTION_FULL) as i32
    }

    fn denies(self) -> bool {
        self.rank() < libc::SECCOMP_RET_LOG as i32
    }
}

impl SeccompFilter {
    /// Returns whether this kernel and architecture can have filters.
    pub fn is_supported() -> bool {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        Abi::NATIVE.is_some() && status.contains("\nSeccomp:")
    }

    /// Compiles the profile of a container that has these capabilities. Returns `None` if it is
    /// unconfined or privileged.
    ///
    /// # Errors
    /// The profile cannot be read, is invalid, or needs a seccomp agent (`SCMP_ACT_NOTIFY`).
    pub fn of(config: &ContainerConfig, granted: CapabilitySet) -> Result<Option<Self>, String> {
        let native = || Abi::NATIVE.ok_or("only x86_64 and aarch64 are supported".to_owned());
        let (name, policy) = match &config.seccomp {
            _ if config.privileged => return Ok(None),
            Seccomp::Unconfined => return Ok(None),
            Seccomp::RuntimeDefault => (
                "RuntimeDefault".to_owned(),
                native().map(|abi| default::policy(abi, granted)),
            ),
            Seccomp::Localhost(path) => (
                path.display().to_string(),
                native().and_then(|abi| {
                    let text = read(path).map_err(|e| e.to_string())?;
                    profile::parse(&text, abi, granted, kernel_version())
                }),
            ),
        };
        let filter = policy.and_then(|policy| compile::filter(&policy));
        filter
            .map(Some)
            .map_err(|why| format!("seccompProfile {name}: {why}"))
    }

    /// Compiles a filter that allows only these calls, or returns `None` without seccomp.
    pub(crate) fn allowing(names: &[&str]) -> Result<Option<Self>, String> {
        let Some(native) = Abi::NATIVE.filter(|_| Self::is_supported()) else {
            return Ok(None);
        };
        let known = names.iter().filter_map(|name| Syscall::named(name));
        let rules = known.map(|syscall| Rule {
            syscall,
            conditions: Vec::new(),
            action: Action::ALLOW,
        });
        let policy = Policy {
            default: Action::EPERM,
            abis: vec![native],
            rules: rules.collect(),
            flags: profile::DEFAULT_FLAGS,
        };
        compile::filter(&policy).map(Some)
    }

    /// Installs the filter in the calling thread, irreversibly. Unlike seccompiler's function, this
    /// does not set `no_new_privs`.
    ///
    /// # Errors
    /// `EACCES` unless the thread has `no_new_privs` or `CAP_SYS_ADMIN`.
    pub fn install(&self) -> io::Result<()> {
        let instruction = |&(code, jt, jf, k)| libc::sock_filter { code, jt, jf, k };
        let program: Vec<_> = self.program.iter().map(instruction).collect();
        // Freeing it could need a call that the filter denies
        os::install_seccomp(program.leak(), self.flags)
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    if !path.is_absolute() {
        return Err(io::Error::other("the path is not absolute"));
    }
    let mut how = File::options();
    let file = how.read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_PROFILE_BYTES {
        return Err(io::Error::other("not a regular file of at most 1 MiB"));
    }
    let mut text = Vec::new();
    file.take(MAX_PROFILE_BYTES).read_to_end(&mut text)?;
    Ok(text)
}

fn kernel_version() -> Option<(u32, u32)> {
    profile::version(&std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?)
}
