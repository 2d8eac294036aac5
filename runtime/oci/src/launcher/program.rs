//! The last step of a container's start: finding its program and executing it.
#![allow(
    unsafe_code,
    reason = "the last steps before exec have no safe wrappers"
)]

use super::{Context, hooks::StartHooks};
use libcontainer::{
    oci_spec::runtime::Spec,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use luthier_runtime::{confine::SeccompFilter, shim::reset_signals};
use nix::{
    errno::Errno,
    fcntl::{OFlag, open},
    libc,
    sys::stat::Mode,
    unistd::{AccessFlags, chdir, eaccess, getcwd, read},
};
use std::{
    convert::Infallible,
    ffi::{CStr, CString},
    fs, io,
    os::{
        fd::RawFd,
        unix::{ffi::OsStringExt, fs::FileTypeExt},
    },
    path::{Path, PathBuf},
};

/// The interpreter of a script without a `#!` line, as in execvp(3).
const SHELL: &CStr = c"/bin/sh";

/// Executes the program with its seccomp filter and default signals. Unlike libcontainer's
/// executor, it accepts a program that only its owner or group may execute.
#[derive(Clone)]
pub(super) struct Program {
    seccomp: Option<SeccompFilter>,
    /// The working directory, if only the container's user may enter it.
    private_dir: Option<PathBuf>,
    /// The working directory, if its mount may be replaced while the process waits for its start.
    replaced_dir: Option<PathBuf>,
    hooks: StartHooks,
    shim_sockets: Vec<RawFd>,
}

impl Program {
    /// Must be called in the shim, while its only sockets are those for the agent.
    pub(super) fn new(
        seccomp: Option<SeccompFilter>,
        private_dir: Option<PathBuf>,
        hooks: StartHooks,
    ) -> io::Result<Self> {
        let mut shim_sockets = Vec::new();
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            if fs::metadata(entry.path()).is_ok_and(|file| file.file_type().is_socket()) {
                shim_sockets.extend(entry.file_name().to_string_lossy().parse::<RawFd>());
            }
        }
        Ok(Self {
            seccomp,
            private_dir,
            replaced_dir: None,
            hooks,
            shim_sockets,
        })
    }

    /// Makes the process enter its working directory again when it is started.
    pub(super) fn reenter(&mut self, working_dir: PathBuf) {
        self.replaced_dir = Some(working_dir);
    }

    /// Runs the last hooks and executes the program.
    fn start(&self, spec: &Spec) -> Result<Infallible, String> {
        let seccomp = self.seccomp.as_ref();
        if let Some(path) = &self.replaced_dir {
            enter_working_dir(path)?;
        }
        let env = spec.process().as_ref().and_then(|p| p.env().as_deref());
        self.hooks.run(env.unwrap_or_default(), seccomp)?;

        let invocation = Invocation::of_container(spec)?;
        let Err(e) = invocation.execute(seccomp, None);
        Err(format!("exec {}: {e}", invocation.path.to_string_lossy()))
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

        let entered = self
            .private_dir
            .as_deref()
            .map_or(Ok(()), enter_working_dir);
        let found = entered.and_then(|()| Invocation::of_container(spec).map(drop));
        found.map_err(ExecutorValidationError::ArgValidationError)
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let Err(error) = self.start(spec);
        // The start has already been reported, so the container's log is the place for this
        eprintln!("{error}");
        // SAFETY: _exit has no conditions.
        unsafe { libc::_exit(255) }
    }
}

pub(super) fn enter_working_dir(path: &Path) -> Result<(), String> {
    // getcwd fails for a directory outside the root, as one reached through /proc/self/fd is
    let entered = chdir(path).and_then(|()| getcwd()).map(drop);
    entered.context(format_args!("working directory {}", path.display()))
}

/// The arguments of execve(2).
///
/// `Command` would reorder the variables, and pass even a program for another processor to the
/// image's shell.
pub(super) struct Invocation {
    path: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl Invocation {
    /// Finds the program that the first of `args` names. `env` has entries `NAME=value`.
    pub(super) fn new(args: &[String], env: &[String]) -> Result<Self, String> {
        let name = args.first();
        let name = name.ok_or("neither the container nor its image has a command")?;
        Self::of_path(name, args, env)
    }

    /// Finds the program `name`, which the first of `args` need not repeat.
    pub(super) fn of_path(name: &str, args: &[String], env: &[String]) -> Result<Self, String> {
        let path = find(name, env)?.into_os_string().into_vec();
        let terminated = |all: &[String]| -> Result<Vec<_>, _> {
            all.iter().map(|text| CString::new(&**text)).collect()
        };
        Ok(Self {
            path: CString::new(path).context("the command")?,
            args: terminated(args).context("an argument")?,
            env: terminated(env).context("an environment variable")?,
        })
    }

    fn of_container(spec: &Spec) -> Result<Self, String> {
        let process = spec.process().as_ref();
        let process = process.ok_or("the OCI spec has no process")?;
        let args = process.args().as_deref().unwrap_or_default();
        Self::new(args, process.env().as_deref().unwrap_or_default())
    }

    /// Closes all descriptors but the standard streams and `kept`, installs the filter, and
    /// executes the program. After an error the caller must exit without using or dropping another
    /// descriptor.
    ///
    /// Close-on-exec is not enough: the kernel resolves the program and its interpreter first, and
    /// `/proc/self/fd` would lead them to the node's files (CVE-2024-21626).
    pub(super) fn execute(
        &self,
        seccomp: Option<&SeccompFilter>,
        kept: Option<RawFd>,
    ) -> io::Result<Infallible> {
        reset_signals()?;
        let kept = kept.unwrap_or(2) as u32;
        for (first, last) in [(3, kept - 1), (kept + 1, u32::MAX)] {
            if first <= last {
                // SAFETY: no owner of these descriptors runs again.
                Errno::result(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })?;
            }
        }

        // Before the filter, which may deny the calls of the allocator
        let args = pointers(&self.args);
        let shell_args = [&[SHELL.as_ptr(), self.path.as_ptr()], &args[1..]].concat();
        let env = pointers(&self.env);
        let installed = seccomp.into_iter().try_for_each(SeccompFilter::install);
        installed.map_err(|e| io::Error::other(format!("install the seccomp filter: {e}")))?;

        // SAFETY: both arrays end with a null pointer, and `self` keeps their strings alive.
        unsafe { libc::execve(self.path.as_ptr(), args.as_ptr(), env.as_ptr()) };
        let error = Errno::last();

        // runc fails here, but earlier releases ran such scripts
        if error == Errno::ENOEXEC && is_text(&self.path) == Ok(true) {
            // SAFETY: as above.
            unsafe { libc::execve(SHELL.as_ptr(), shell_args.as_ptr(), env.as_ptr()) };
        }
        Err(error.into())
    }
}

/// Returns whether the start of a file's first line has no null byte. It does not allocate.
fn is_text(path: &CStr) -> nix::Result<bool> {
    // The container may have swapped a FIFO in
    let file = open(path, OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty())?;
    let mut start = [0_u8; 128];
    let length = read(&file, &mut start)?;

    let mut line = start[..length].iter().take_while(|byte| **byte != b'\n');
    Ok(line.all(|byte| *byte != 0))
}

fn pointers(strings: &[CString]) -> Vec<*const libc::c_char> {
    let all = strings.iter().map(|string| string.as_ptr());
    all.chain([std::ptr::null()]).collect()
}

/// Returns the path of the program `name`.
fn find(name: &str, env: &[String]) -> Result<PathBuf, String> {
    let check = |path: &Path| {
        if path.is_dir() {
            Err(nix::Error::EISDIR)
        } else {
            eaccess(path, AccessFlags::X_OK)
        }
    };
    if name.contains('/') {
        check(Path::new(name)).map_err(|e| format!("executable {name}: {}", e.desc()))?;
        return Ok(name.into());
    }
    let search = env
        .iter()
        .find_map(|v| v.strip_prefix("PATH="))
        .unwrap_or_default();
    let mut paths = search
        .split(':')
        .map(|dir| Path::new(".").join(dir).join(name));
    let path = paths.find(|path| check(path).is_ok());
    path.ok_or_else(|| format!("executable {name} not found in $PATH"))
}
