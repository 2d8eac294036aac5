//! Namespaces from which a program reaches nothing of the machine (namespaces(7)).
//!
//! The first process of the PID namespace is a shell that waits for the end of its input. When this
//! process ends for any reason, the shell exits, and the kernel kills all that is left inside.
//!
//! It guards against a program's mistakes. It is no boundary against a hostile program.

mod files;
mod network;
mod process;
mod setup;

pub use network::POD_ADDRESS;
pub(super) use network::connect;
pub(super) use process::Process;

use super::{
    mounts::{Mounts, c_path, change_directory, check},
    notifier::Filter,
};
use files::Files;
use libc::c_int;
use setup::{Setup, drop_privileges};
use std::{
    error::Error,
    ffi::CString,
    fmt,
    io::{self, ErrorKind, PipeWriter, Read, Write},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const NAMESPACES: c_int = libc::CLONE_NEWNS
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS;

/// A set of namespaces. Dropping it kills every process in them.
///
/// The drop waits for those processes, so each [`Process`] of the sandbox must be dropped first.
#[derive(Debug)]
pub(super) struct Sandbox {
    _init: Process,
    entrance: Entrance,
    directory: CString,
    _lifeline: PipeWriter,
}

/// A way into the namespaces of a [`Sandbox`], which does not keep them alive.
#[derive(Clone, Debug)]
pub(super) struct Entrance {
    init: Arc<OwnedFd>,
    namespaces: c_int,
}

/// A step in the creation of a sandbox that the system has refused.
#[derive(Debug)]
struct Refusal {
    step: &'static str,
    source: io::Error,
}

/// Checks that this machine can run a program in a sandbox.
///
/// # Errors
/// Returns the cause and the remedy. If namespaces are forbidden, the kind is `PermissionDenied`.
pub fn check_sandbox() -> io::Result<()> {
    Sandbox::create("check", &Mounts::default(), Path::new("/"), &[]).map(drop)
}

impl Sandbox {
    /// Creates a sandbox whose programs start in `directory`. The paths in `needed` stay visible.
    pub(super) fn create(
        hostname: &str,
        mounts: &Mounts,
        directory: &Path,
        needed: &[PathBuf],
    ) -> io::Result<Self> {
        let (input, lifeline) = io::pipe()?;
        let setup = Setup {
            hostname,
            entry: mounts.entry(Path::new("/"))?,
            files: Files::plan(hostname, mounts, needed)?,
            input,
        };

        // In a user namespace, root could not read the files of other users, as it must under sudo.
        let mut namespaces = NAMESPACES;
        let init = setup.start(namespaces).or_else(|refusal| {
            if refusal.source.kind() != ErrorKind::PermissionDenied {
                return Err(refusal);
            }
            namespaces |= libc::CLONE_NEWUSER;
            setup.start(namespaces)
        })?;
        Ok(Self {
            entrance: Entrance {
                init: open_process(init.id())?.into(),
                namespaces,
            },
            _init: init,
            directory: c_path(&directory.canonicalize().unwrap_or_else(|_| "/".into()))?,
            _lifeline: lifeline,
        })
    }

    pub(super) fn entrance(&self) -> &Entrance {
        &self.entrance
    }

    /// Starts `command` inside, as a child of this process.
    pub(super) fn spawn(&self, mut command: Command) -> io::Result<Process> {
        let (mut reports, mut report) = io::pipe()?;
        let entrance = self.entrance.clone();
        let directory = self.directory.clone();
        let filter = Filter::without_unix_datagrams();
        let enter = move || {
            entrance.join(entrance.namespaces)?;
            // Only the children of a process enter the PID namespace that it has joined.
            let id = process::fork_sibling()?;
            if id != 0 {
                let has_failed = report.write_all(&id.to_ne_bytes()).is_err();
                // SAFETY: It has no preconditions.
                unsafe { libc::_exit(has_failed.into()) };
            }
            // A mount may cover the directory.
            change_directory(&directory).or_else(|_| change_directory(c"/"))?;
            filter.install(0)?;
            drop_privileges()
        };
        // SAFETY: It makes only system calls, and allocates nothing.
        let spawned = unsafe { command.pre_exec(enter) }.spawn();
        drop(command);

        // A program whose exec has failed must be reaped too.
        let mut id = [0; size_of::<u32>()];
        let program = reports.read_exact(&mut id);
        let program = program.map(|()| Process::new(u32::from_ne_bytes(id)));
        spawned?.wait()?;
        program
    }
}

impl Entrance {
    fn join(&self, namespaces: c_int) -> io::Result<()> {
        // SAFETY: It has no preconditions.
        check(unsafe { libc::setns(self.init.as_raw_fd(), self.namespaces & namespaces) })
    }
}

/// Opens a descriptor that refers to a process (pidfd_open(2)).
pub(super) fn open_process(id: u32) -> io::Result<OwnedFd> {
    // SAFETY: The descriptor is new.
    unsafe { own(libc::syscall(libc::SYS_pidfd_open, id, 0)) }
}

/// Takes the result of a system call that returns a descriptor.
///
/// # Safety
/// The descriptor must have no other owner.
pub(super) unsafe fn own(result: libc::c_long) -> io::Result<OwnedFd> {
    check(result as c_int)?;
    // SAFETY: The caller has promised it.
    Ok(unsafe { OwnedFd::from_raw_fd(result as c_int) })
}

impl Refusal {
    /// clone(2) reports a limit on the number of namespaces as a lack of space.
    fn is_forbidden(&self) -> bool {
        let number = self.source.raw_os_error();
        matches!(number, Some(libc::EPERM | libc::EACCES | libc::ENOSPC))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, source } = self;
        write!(f, "cannot {step} for the program's sandbox: {source}")?;
        if self.is_forbidden() {
            f.write_str(
                ". Allow user namespaces: see the sysctls user.max_user_namespaces and \
                 kernel.apparmor_restrict_unprivileged_userns, and run a container with \
                 --privileged",
            )?;
        } else if source.raw_os_error() == Some(libc::ENOSYS) {
            f.write_str(". It needs Linux 5.12 or later")?;
        }
        Ok(())
    }
}

impl Error for Refusal {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.source)
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        if refusal.is_forbidden() {
            return Self::new(ErrorKind::PermissionDenied, refusal);
        }
        Self::new(refusal.source.kind(), refusal)
    }
}
