//! The shim: a small per-pod process that outlives the agent.
//!
//! It holds the pod's namespaces, starts its containers, holds their pipes, writes their logs,
//! records their exit codes and kills their leftover processes. It is single-threaded and has no
//! async runtime. The agent connects to a socket in the pod's directory, and reconnects there after
//! a restart.
//!
//! A program that embeds a runtime serves as its own shim by calling [`run_if_asked`] at the start
//! of `main`. A runtime creates no sandbox in a program that has not, because each pod would run
//! that program's `main` again.
//!
//! Shims also outlive an upgrade. If a container must start with a restriction that its old shim
//! would ignore, the whole pod restarts under a new shim. A new container beside running ones, such
//! as a debugger, is refused instead.

mod connection;
mod container;
mod handlers;
mod host;
mod init;
mod keyring;
pub(crate) mod log;
mod mounts;
mod namespaces;
mod pipes;
mod privileges;
mod program;
mod rlimits;
mod spawner;
mod supervisor;
pub(crate) mod wire;

#[allow(deprecated)]
pub use crate::compat::shim::{Place, Started, fresh_signals};
pub(crate) use host::HostSpec;
pub(crate) use mounts::HostMount;
pub use namespaces::Namespaces;
pub use pipes::{chown_pipes, is_pipe};
pub(crate) use program::ShimProgram;
pub(crate) use spawner::Spawner;

use crate::{Error, ErrorKind, cgroup::Cgroup, marker::NAME, os};
use luthier_env::{Rights, forking};
use nix::sys::{
    signal::{SigSet, Signal},
    stat::{Mode, umask},
};
use std::{
    ffi::CString,
    fmt::Debug,
    fs,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixListener,
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

/// The highest signal number, `SIGRTMAX`.
pub(crate) const LAST_SIGNAL: i32 = 64;

/// Whether the main thread has called [`run_with`], so that this executable can serve as a shim.
static HAS_ENTRY_POINT: AtomicBool = AtomicBool::new(false);

/// The shim executable. As root it is executed through a read-only mount that no process can make
/// writable, because containers can reach its `/proc/PID/exe`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Shim {
    /// The current executable, which must call [`run_if_asked`] at the start of `main`.
    #[default]
    Reexec,
    /// Another executable that calls [`run_if_asked`].
    Path(PathBuf),
}

impl Shim {
    /// Checks that starting this shim would not run the current program's `main` again.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`] for [`Reexec`](Self::Reexec) if the main thread has not called
    /// [`run_if_asked`].
    pub fn check(&self) -> crate::Result<()> {
        if *self != Self::Reexec || HAS_ENTRY_POINT.load(Ordering::Relaxed) {
            return Ok(());
        }
        let why = "each pod runs this program again as its shim, so `main` must begin with \
                   `luthier::run_if_asked()`, or the `run_if_asked` of luthier-runtime-oci or \
                   luthier-runtime, before any thread starts. \
                   In a test, name a program that does with \
                   `with_shim(Shim::Path(..))`";
        let kind = ErrorKind::InvalidConfig(why.into());
        Err(Error::new(kind, "use", "the shim"))
    }
}

/// Runs the shim and exits if this process was started as a shim. Otherwise returns immediately.
///
/// Call it at the start of `main`, before any thread is spawned. A call from another thread, such
/// as a test's, does not make this executable a shim: see [`Shim::check`].
///
/// A shim forks, which is sound only with one thread. If it finds more, as under `#[tokio::main]`,
/// it executes the program again and runs before `main`. That needs glibc; with another C library
/// [`Shim::check`] fails.
///
/// ```
/// luthier_runtime::shim::run_if_asked();
/// // Only a process that is not a shim gets here
/// assert_ne!(std::env::args().next().as_deref(), Some("luthier-shim"));
/// ```
pub fn run_if_asked() {
    luthier_env::restart_if_threaded!(NAME, run_if_asked);
    enter(Vec::new, forking::CAN_RESTART);
}

/// Runs the shim like [`run_if_asked`], with launchers for containers other than host programs.
///
/// `launchers` does not exist before `main`, so the process must have one thread. Otherwise
/// [`Shim::check`] fails, and a process that was started as a shim exits with an error.
pub fn run_with(launchers: impl FnOnce() -> Vec<Box<dyn Launcher>>) {
    enter(launchers, false);
}

/// The `argv[0]` of a shim.
#[doc(hidden)]
pub const ROLE: &str = NAME;

/// Acts like [`run_with`]. `restarts` is whether the caller restarts a shim that has threads.
#[doc(hidden)]
pub fn enter(launchers: impl FnOnce() -> Vec<Box<dyn Launcher>>, restarts: bool) {
    let mut args = std::env::args_os();
    if args.next().is_none_or(|name| name != NAME) {
        if nix::unistd::gettid() == nix::unistd::getpid()
            && (restarts || forking::require_one_thread().is_ok())
        {
            HAS_ENTRY_POINT.store(true, Ordering::Relaxed);
        }
        return;
    }
    let mut dir = PathBuf::from(args.next().unwrap_or_default());
    let cgroups = Cgroup::find("");
    let forked = if dir.ends_with(spawner::PLACEHOLDER_ID) && dir.pop() {
        spawner::serve(&dir).map(|pod| dir = pod.unwrap_or_else(|| std::process::exit(0)))
    } else {
        os::daemonize()
    };
    let code = match forked.and_then(|()| become_shim(&dir, cgroups, launchers)) {
        Ok(()) => 0,
        Err(e) => {
            eprintln!("{e}");
            let _ = fs::write(dir.join("shim.log"), format!("{e}\n"));
            1
        }
    };
    std::process::exit(code);
}

fn become_shim(
    dir: &Path,
    cgroups: Option<Cgroup>,
    launchers: impl FnOnce() -> Vec<Box<dyn Launcher>>,
) -> std::io::Result<()> {
    // Descriptors that the agent inherited without close-on-exec would leak into host programs
    forking::release_inherited_files()?;
    let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    nix::unistd::setsid()?;
    // Containers and their mount points must not depend on the agent's umask
    umask(Mode::from_bits_truncate(0o022));
    // If the agent ignores it, the kernel would discard the containers' exit codes
    os::default_action(Signal::SIGCHLD as i32)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    let _ = nix::sys::prctl::set_name(&CString::new(NAME)?);
    let nothing = fs::File::open("/dev/null")?;
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(dir.join("shim.log"))?;
    nix::unistd::dup2_stdin(&nothing)?;
    nix::unistd::dup2_stdout(&log)?;
    nix::unistd::dup2_stderr(&log)?;
    rlimits::set()?;
    keyring::renew_for_pod()?;
    let mut all = launchers();
    all.push(Box::new(host::Host));

    // Root's run directory is not aged, and its containers must find no directory of the host open
    let is_root = Rights::probe().is_root();
    let _exemption = (!is_root).then(|| exempt_from_aging(dir));
    supervisor::run(dir, listener, cgroups, all)
}

/// Locks the run directory around the pod's `dir`, so that systemd-tmpfiles leaves it in `/tmp`: see
/// tmpfiles.d(5). A pod also runs on a file system without locks.
fn exempt_from_aging(dir: &Path) -> Option<fs::File> {
    let run_dir = fs::File::open(dir.parent()?).ok()?;
    run_dir.lock_shared().ok().map(|()| run_dir)
}

/// The part of a shim that starts the processes of one type of container.
///
/// Each started process must be a child of the shim, lead its own session, and call
/// [`reset_signals`] before it executes its program. A launcher must leave no thread running: the
/// shim refuses to fork while it has several.
pub trait Launcher: Debug {
    /// Returns the name by which [`PreparedContainer::kind`](crate::PreparedContainer) selects this
    /// launcher.
    fn kind(&self) -> &'static str;

    /// Starts the container's main process.
    ///
    /// # Errors
    /// A human-readable reason why the process cannot be started.
    fn start(&mut self, context: &LaunchContext<'_>, io: Io) -> Result<StartedProcess, String>;

    /// Starts an additional process in the container whose main process has the PID `main`.
    ///
    /// # Errors
    /// A human-readable reason why the process cannot be started.
    fn exec(
        &mut self,
        context: &LaunchContext<'_>,
        main: i32,
        command: &[String],
        io: Io,
    ) -> Result<StartedProcess, String>;

    /// Releases the resources of [`start`](Self::start), after all processes have exited or the
    /// start has failed.
    fn clean(&mut self, context: &LaunchContext<'_>) {
        let _ = context;
    }
}

/// The description of a container that a [`Launcher`] receives.
#[derive(Debug)]
#[non_exhaustive]
pub struct LaunchContext<'a> {
    /// The container's ID.
    pub id: &'a str,
    /// The container's own directory.
    pub dir: &'a Path,
    /// The [`spec`](crate::PreparedContainer::spec) that the backend prepared.
    pub spec: &'a str,
    /// The existing cgroup that each process must join before it executes its program.
    pub group: Option<&'a Cgroup>,
    /// See [`set_oom_score`].
    pub oom_score_adj: Option<i32>,
    /// The memory limit in bytes. Without a cgroup it applies to each process separately.
    pub memory_limit: Option<u64>,
    /// The pod's namespaces.
    pub namespaces: &'a Namespaces,
    /// The PID namespace to start it in, if it is not to have its own: the pod's or its target's.
    pub pid_namespace: Option<BorrowedFd<'a>>,
}

impl LaunchContext<'_> {
    /// Returns whether the pod was created with
    /// [`inherit_limits`](crate::ProcessOptions::inherit_limits).
    pub fn inherits_limits(&self) -> bool {
        rlimits::are_inherited()
    }
}

/// The standard streams of a new process.
#[derive(Debug)]
pub enum Io {
    /// The descriptors for stdin, stdout and stderr.
    Pipes([OwnedFd; 3]),
    /// A PTY that the launcher allocates.
    Terminal,
}

/// A process that a [`Launcher`] has started.
#[derive(Debug)]
#[non_exhaustive]
pub struct StartedProcess {
    /// The process ID.
    pub pid: i32,
    /// The PTY master, if a terminal was requested.
    pub terminal: Option<OwnedFd>,
    /// Human-readable notes on settings that could not be applied.
    pub notices: Vec<String>,
}

impl StartedProcess {
    /// Creates a value without notices.
    pub fn new(pid: i32, terminal: Option<OwnedFd>) -> Self {
        Self {
            pid,
            terminal,
            notices: Vec::new(),
        }
    }
}

/// Unblocks all signals and restores their default actions. Launchers call it between fork and
/// exec.
///
/// # Errors
/// The error of the failed system call.
pub fn reset_signals() -> std::io::Result<()> {
    SigSet::empty().thread_set_mask()?;
    let fixed = [Signal::SIGKILL as i32, Signal::SIGSTOP as i32];
    let mut all = (1..=LAST_SIGNAL).filter(|number| !fixed.contains(number));
    all.try_for_each(os::default_action)
}

/// Checks that this process can create mount, PID, IPC and UTS namespaces.
///
/// # Errors
/// The error of `unshare`.
pub fn may_isolate() -> std::io::Result<()> {
    use nix::sched::CloneFlags;
    os::may_unshare(
        CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWUTS,
    )
}

/// Sets a process's `oom_score_adj`, and returns a notice if the kernel refuses the value. Lowering
/// the score requires privileges.
pub fn set_oom_score(pid: i32, wanted: i32) -> Option<String> {
    let file = format!("/proc/{pid}/oom_score_adj");
    let wanted = wanted.clamp(-1000, 1000);
    if fs::write(&file, wanted.to_string()).is_ok() {
        return None;
    }
    let got = match fs::write(&file, "0") {
        Ok(()) => "0".to_owned(),
        Err(_) => fs::read_to_string(&file)
            .unwrap_or_default()
            .trim()
            .to_owned(),
    };
    Some(format!(
        "oom_score_adj is {got} instead of {wanted}: lowering it is not allowed here"
    ))
}
