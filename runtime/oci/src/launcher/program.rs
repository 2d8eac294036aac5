//! The last step of a container's start: finding its program and executing it.
#![allow(
    unsafe_code,
    reason = "the last steps before exec have no safe wrappers"
)]

use libcontainer::{
    oci_spec::runtime::Spec,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use luthier_runtime::{confine::SeccompFilter, shim::reset_signals};
use nix::{
    errno::Errno,
    libc,
    unistd::{AccessFlags, eaccess},
};
use std::{
    fs, io,
    mem::ManuallyDrop,
    os::{
        fd::RawFd,
        unix::{fs::FileTypeExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::Command,
};

/// Executes the program with its seccomp filter and default signals. Unlike libcontainer's
/// executor, it accepts a program that only its owner or group may execute.
#[derive(Clone)]
pub(super) struct Program {
    seccomp: Option<SeccompFilter>,
    shim_sockets: Vec<RawFd>,
}

impl Program {
    /// Must be called in the shim, while its only sockets are those for the agent.
    pub(super) fn new(seccomp: Option<SeccompFilter>) -> io::Result<Self> {
        let mut shim_sockets = Vec::new();
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            if fs::metadata(entry.path()).is_ok_and(|file| file.file_type().is_socket()) {
                shim_sockets.extend(entry.file_name().to_string_lossy().parse::<RawFd>());
            }
        }
        Ok(Self {
            seccomp,
            shim_sockets,
        })
    }
}

impl Executor for Program {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        // This process next waits for the shim. If that is killed, these copies of its sockets
        // would hide its exit from the agent.
        for socket in &self.shim_sockets {
            // SAFETY: this is the forked process, in which their owners do not run.
            unsafe { libc::close(*socket) };
        }
        let found = find(spec).map(drop);
        found.map_err(ExecutorValidationError::ArgValidationError)
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (path, args) = find(spec).map_err(ExecutorError::Other)?;
        let mut command = Command::new(&path);
        command.arg0(&args[0]).args(&args[1..]);
        let error = execute(command, self.seccomp.clone(), None);
        // The start has already been reported, so the container's log is the place for this
        eprintln!("exec {}: {error}", path.display());
        // SAFETY: _exit has no conditions.
        unsafe { libc::_exit(255) }
    }
}

/// Closes all descriptors but the standard streams and `kept`, installs the filter, and executes
/// `command`. After an error the caller must exit without using or dropping another descriptor.
///
/// Close-on-exec is not enough: the kernel resolves the program and its interpreter first, and
/// `/proc/self/fd` would lead them to the node's files (CVE-2024-21626).
pub(super) fn execute(
    command: Command,
    seccomp: Option<SeccompFilter>,
    kept: Option<RawFd>,
) -> io::Error {
    let confine = move || {
        reset_signals()?;
        let kept = kept.unwrap_or(2) as u32;
        for (first, last) in [(3, kept - 1), (kept + 1, u32::MAX)] {
            if first <= last {
                // SAFETY: no owner of these descriptors runs again.
                Errno::result(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })?;
            }
        }
        let installed = seccomp.iter().try_for_each(SeccompFilter::install);
        installed.map_err(|e| io::Error::other(format!("install the seccomp filter: {e}")))
    };
    let mut command = ManuallyDrop::new(command);
    // SAFETY: exec does not fork, so the closure runs like any other code of this process.
    unsafe { command.pre_exec(confine) }.exec()
}

/// Returns the program's path and its arguments, the first of which is its name.
fn find(spec: &Spec) -> Result<(PathBuf, &[String]), String> {
    let process = spec
        .process()
        .as_ref()
        .ok_or("the OCI spec has no process")?;
    let args = process.args().as_deref().unwrap_or_default();
    let name = args.first();
    let name = name.ok_or("neither the container nor its image has a command")?;
    let check = |path: &Path| match path.is_dir() {
        true => Err(nix::Error::EISDIR),
        false => eaccess(path, AccessFlags::X_OK),
    };
    if name.contains('/') {
        check(Path::new(name)).map_err(|e| format!("executable {name}: {}", e.desc()))?;
        return Ok((name.into(), args));
    }
    let mut env = process.env().iter().flatten();
    let search = env
        .find_map(|v| v.strip_prefix("PATH="))
        .unwrap_or_default();
    let mut paths = search
        .split(':')
        .map(|dir| Path::new(".").join(dir).join(name));
    let path = paths.find(|path| check(path).is_ok());
    let path = path.ok_or_else(|| format!("executable {name} not found in $PATH"))?;
    Ok((path, args))
}
