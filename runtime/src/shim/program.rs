//! The file that shims are executed from.
//!
//! A container's processes are forked from the shim, so until they exec, their `/proc/PID/exe` is
//! the shim's file; that of a shared PID namespace's init process stays so. A container that could
//! write to it would run its code as the node's root (CVE-2019-5736).
//!
//! Shims therefore start through a read-only mount that belongs to no namespace and cannot be
//! remounted. Where the kernel refuses that mount, all shims share one sealed copy in memory.

use super::{Shim, Spawner};
use crate::{marker::NAME, os};
use luthier_env::lock;
use nix::{
    errno::Errno,
    fcntl::{FcntlArg, SealFlag, fcntl},
    libc,
    sys::memfd::{MFdFlags, memfd_create},
};
use std::{
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{fs::MetadataExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Mutex,
};

/// Starts the shims of one runtime.
#[derive(Debug)]
pub(crate) struct ShimProgram {
    shim: Shim,
    path: PathBuf,
    /// Whether to protect the file. False without the privilege to isolate, because programs then
    /// have access to the node's files anyway.
    seal: bool,
    inherits_limits: bool,
    /// Opened for the first shim and shared by all, so it outlasts a replacement of the file.
    sealed: Mutex<Option<File>>,
}

impl ShimProgram {
    pub(crate) fn new(shim: &Shim, seal: bool, inherits_limits: bool) -> Self {
        let path = match shim {
            Shim::Reexec => "/proc/self/exe".into(),
            Shim::Path(path) => path.clone(),
        };
        let sealed = Mutex::default();
        Self {
            shim: shim.clone(),
            path,
            seal,
            inherits_limits,
            sealed,
        }
    }

    /// Starts a spawner for the pods in `run_dir`. Returns `None` if the program cannot be one.
    pub(crate) fn start_spawner(&self, run_dir: &Path) -> io::Result<Option<Spawner>> {
        Spawner::start(self.command()?, run_dir)
    }

    /// Starts a daemonized shim that serves `listener` for the pod in `dir`, without a spawner.
    pub(crate) fn start(&self, dir: &Path, listener: OwnedFd) -> io::Result<()> {
        let status = self.command()?.arg(dir).stdin(listener).status()?;
        let name = self.path.display();
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!(
                "the shim {name} ended with {status}"
            )))
        }
    }

    fn command(&self) -> io::Result<Command> {
        (self.shim.check()).map_err(|e| io::Error::other(e.kind.to_string()))?;
        let name = self.path.display();
        let program = self.executable();
        let program =
            program.map_err(|e| io::Error::other(format!("seal the shim {name}: {e}")))?;
        let mut command = Command::new(program);
        command.arg0(NAME).env_clear().current_dir("/");
        if self.inherits_limits {
            command.env(super::rlimits::INHERIT_VARIABLE, "1");
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command)
    }

    fn executable(&self) -> io::Result<PathBuf> {
        if !self.seal {
            return Ok(self.path.clone());
        }
        let mut sealed = lock(&self.sealed);
        let file = match &mut *sealed {
            Some(file) => file,
            none => none.insert(read_only_view(&self.path).or_else(|error| {
                tracing::info!(%error, "cannot mount the shim read-only; copying it to memory");
                sealed_copy(&self.path)
            })?),
        };
        Ok(path_of(file))
    }
}

/// Opens the file through a read-only mount, which shares the file's pages.
///
/// The mount belongs to no namespace once its own descriptor is closed, and the kernel neither
/// remounts nor binds such a mount, whatever the caller's capabilities. Unlike an overlay, it keeps
/// `ETXTBSY` for a `cp` onto the file while shims run.
fn read_only_view(path: &Path) -> io::Result<File> {
    let mount = match os::clone_mount(path) {
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => clone_mount_by_name(path)?,
        other => other?,
    };
    os::set_read_only_recursively(&path_of(&mount))?;
    File::open(path_of(&mount))
}

/// Clones the mount that has the same file in this mount namespace. `/proc/self/exe` leads into the
/// one in which the process started.
fn clone_mount_by_name(path: &Path) -> io::Result<OwnedFd> {
    let mount = os::clone_mount(&path.canonicalize()?)?;
    let identity = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino()));
    if identity(&path_of(&mount))? != identity(path)? {
        return Err(io::Error::other("another file has taken its name"));
    }
    Ok(mount)
}

/// Copies the file to memory that can no longer be changed. For kernels before 5.12.
fn sealed_copy(path: &Path) -> io::Result<File> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let executable = MFdFlags::from_bits_retain(libc::MFD_EXEC);
    let mut copy = File::from(match memfd_create(NAME, flags | executable) {
        // Before Linux 6.3 each one is executable
        Err(Errno::EINVAL) => memfd_create(NAME, flags)?,
        other => other?,
    });
    io::copy(&mut File::open(path)?, &mut copy)?;
    let seals = SealFlag::F_SEAL_WRITE
        | SealFlag::F_SEAL_GROW
        | SealFlag::F_SEAL_SHRINK
        | SealFlag::F_SEAL_SEAL;
    fcntl(&copy, FcntlArg::F_ADD_SEALS(seals))?;
    File::open(path_of(&copy))
}

fn path_of(fd: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn sealed_copy_runs_and_cannot_be_written() {
        let copy = sealed_copy(Path::new("/bin/sh")).unwrap();
        assert!(fs::write(path_of(&copy), "other").is_err());
        let mut shell = Command::new(path_of(&copy));
        let status = shell.arg0("sh").args(["-c", "exit 7"]).status().unwrap();
        assert_eq!(status.code(), Some(7));
    }
}
