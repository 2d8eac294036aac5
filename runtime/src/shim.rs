//! The shim: a small process of our own beside each pod that outlives the agent.
//!
//! It holds the pod's namespaces, starts its containers, holds their pipes, writes their logs,
//! keeps their exit codes and kills what they leave behind. It has one thread and no runtime. An
//! agent talks to it over a socket in the pod's folder, and a new agent finds it there.
//!
//! The program that embeds a runtime is its own shim: it calls [`run_if_asked`] first thing in `main`.

mod answers;
mod connection;
mod container;
mod host;
mod init;
pub(crate) mod log;
mod mounts;
mod namespaces;
mod pipes;
mod privileges;
mod program;
mod supervisor;
pub(crate) mod wire;

#[allow(deprecated)]
pub use crate::compat::shim::{Place, Started, fresh_signals};
pub(crate) use host::HostSpec;
pub(crate) use mounts::HostMount;
pub use namespaces::Namespaces;
pub use pipes::{chown_pipes, is_pipe};
pub(crate) use program::ShimProgram;

use crate::{cgroup::Cgroup, os};
use nix::sys::{
    signal::{SigSet, Signal},
    stat::{Mode, umask},
};
use std::{
    fmt::Debug,
    fs,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixListener,
    },
    path::{Path, PathBuf},
};

/// What a shim calls itself: its first argument. The second is its pod's folder.
pub(crate) const NAME: &str = "luthier-shim";

/// The highest signal number, `SIGRTMAX`.
pub(crate) const LAST_SIGNAL: i32 = 64;

/// Which program is the shim. As root it is executed through a read-only mount that no process can
/// make writable, because containers can reach its `/proc/PID/exe`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Shim {
    /// This very program, which calls [`run_if_asked`] first thing in `main`.
    #[default]
    Reexec,
    /// Another one that does so. A small one saves memory in each pod.
    Path(PathBuf),
}

/// Becomes a shim, and does not return, if this process was started as one. Otherwise returns at once.
///
/// Call it first thing in `main`, before there is any thread.
pub fn run_if_asked() {
    run_with(Vec::new);
}

/// As [`run_if_asked`], for a shim that can start other kinds of containers than programs of the host.
pub fn run_with(launchers: impl FnOnce() -> Vec<Box<dyn Launcher>>) {
    let mut args = std::env::args_os();
    if args.next().is_none_or(|name| name != NAME) {
        return;
    }
    let dir = PathBuf::from(args.next().unwrap_or_default());
    let code = match become_shim(&dir, launchers) {
        Ok(()) => 0,
        Err(e) => {
            let _ = fs::write(dir.join("shim.log"), format!("{e}\n"));
            1
        }
    };
    std::process::exit(code);
}

fn become_shim(
    dir: &Path,
    launchers: impl FnOnce() -> Vec<Box<dyn Launcher>>,
) -> std::io::Result<()> {
    // What the agent inherited without close-on-exec would reach host programs
    os::close_inherited();
    let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    os::go_on_in_child()?;
    nix::unistd::setsid()?;
    // Containers and their mount points must not depend on the agent's umask
    umask(Mode::from_bits_truncate(0o022));
    // If the agent ignores it, the kernel would discard the containers' exit codes
    os::default_action(Signal::SIGCHLD as i32)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    let _ = nix::sys::prctl::set_name(c"luthier-shim");
    let nothing = fs::File::open("/dev/null")?;
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(dir.join("shim.log"))?;
    nix::unistd::dup2_stdin(&nothing)?;
    nix::unistd::dup2_stdout(&log)?;
    nix::unistd::dup2_stderr(&log)?;
    let mut all = launchers();
    all.push(Box::new(host::Host));
    supervisor::run(dir, listener, all)
}

/// Starts containers of one kind, inside the shim.
///
/// Each process that it starts must be a child of this one, lead a session of its own, and have called
/// [`reset_signals`] before its program begins.
pub trait Launcher: Debug {
    /// Told apart by this; [`PreparedContainer::kind`](crate::PreparedContainer) names it.
    fn kind(&self) -> &'static str;

    /// Starts the container's own program.
    ///
    /// # Errors
    /// Why it cannot be started, for people.
    fn start(&mut self, place: &LaunchContext<'_>, io: Io) -> Result<StartedProcess, String>;

    /// Starts another program in the container whose first process is `main`.
    ///
    /// # Errors
    /// Why it cannot be started, for people.
    fn exec(
        &mut self,
        place: &LaunchContext<'_>,
        main: i32,
        command: &[String],
        io: Io,
    ) -> Result<StartedProcess, String>;

    /// Gives back what [`start`](Self::start) took, once all processes have ended. Also called when a start failed.
    fn clean(&mut self, place: &LaunchContext<'_>) {
        let _ = place;
    }
}

/// What a [`Launcher`] is told of a container.
#[derive(Debug)]
#[non_exhaustive]
pub struct LaunchContext<'a> {
    /// The container's id.
    pub id: &'a str,
    /// A folder of its own.
    pub dir: &'a Path,
    /// What was [prepared](crate::PreparedContainer::spec).
    pub spec: &'a str,
    /// The control group that its processes join before their programs begin. It exists.
    pub group: Option<&'a Cgroup>,
    /// See [`set_oom_score`].
    pub oom_score_adj: Option<i32>,
    /// In bytes; each process keeps to it by itself where there is no group.
    pub memory_limit: Option<u64>,
    /// The pod's namespaces.
    pub namespaces: &'a Namespaces,
    /// The PID namespace to start it in, if it is not to have its own: the pod's or its target's.
    pub pid_namespace: Option<BorrowedFd<'a>>,
}

/// What standard input, output and error are to be.
#[derive(Debug)]
pub enum Io {
    /// These.
    Pipes([OwnedFd; 3]),
    /// A terminal that the launcher makes.
    Terminal,
}

/// A process that runs.
#[derive(Debug)]
#[non_exhaustive]
pub struct StartedProcess {
    /// Its number.
    pub pid: i32,
    /// The outer end of its terminal, if it was to have one.
    pub terminal: Option<OwnedFd>,
    /// What the machine refused, for people.
    pub notices: Vec<String>,
}

impl StartedProcess {
    /// Without a notice.
    pub fn new(pid: i32, terminal: Option<OwnedFd>) -> Self {
        Self {
            pid,
            terminal,
            notices: Vec::new(),
        }
    }
}

/// Gives a new process the signals that programs expect: none blocked, none ignored. For launchers, between fork and exec.
///
/// # Errors
/// The system's.
pub fn reset_signals() -> std::io::Result<()> {
    SigSet::empty().thread_set_mask()?;
    let fixed = [Signal::SIGKILL as i32, Signal::SIGSTOP as i32];
    let mut all = (1..=LAST_SIGNAL).filter(|number| !fixed.contains(number));
    all.try_for_each(os::default_action)
}

/// Whether containers can have mounts, processes, IPC and host names of their own on this machine.
///
/// # Errors
/// Why not.
pub fn may_isolate() -> std::io::Result<()> {
    use nix::sched::CloneFlags;
    os::may_unshare(
        CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWUTS,
    )
}

/// Says how soon a process is killed for want of memory, and answers what the machine refused. Without the right to it,
/// no process can be made safer than it began.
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
