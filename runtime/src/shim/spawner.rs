//! The process from which a runtime's shims are forked.
//!
//! A shim that is executed relocates the whole program, which costs milliseconds and over a
//! megabyte of private memory. Forked shims share those pages. They also begin in the spawner's
//! cgroup, which saves the RCU grace period that moving a process takes.
//!
//! The spawner's stdin is a socket, and it exits when the agent closes that. A request is a
//! sandbox ID with the shim's listener attached. The reply is one byte, an errno.

use crate::{
    marker::{NAME, SPAWNER_NAME},
    os,
    procfs::Stat,
};
use nix::{
    libc,
    sys::{prctl, signal::Signal},
};
use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::FileExt, net::UnixStream},
    },
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

/// The sandbox ID with which a shim becomes a spawner. It reserves room for a real one in `argv`.
pub(super) const PLACEHOLDER_ID: &str = "----------------";
/// The time after which a spawner that has not replied counts as stuck.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent's handle to a spawner, which is killed on drop. Its shims keep running.
#[derive(Debug)]
pub(crate) struct Spawner {
    process: Child,
    socket: UnixStream,
}

impl Spawner {
    /// Runs `shim` as a spawner. Returns `None` if it exits, as that of an earlier release does.
    pub(super) fn start(mut shim: Command, run_dir: &Path) -> io::Result<Option<Self>> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let process = shim
            .arg(run_dir.join(PLACEHOLDER_ID))
            .stdin(OwnedFd::from(theirs))
            .spawn()?;
        // Closes this process's copy of the other end
        drop(shim);
        let mut spawner = Self { process, socket };
        match spawner.read_reply() {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            other => other.map(|()| Some(spawner)),
        }
    }

    pub(crate) fn pid(&self) -> i32 {
        self.process.id() as i32
    }

    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    /// Forks a shim that serves `listener` for the sandbox `id`.
    pub(crate) fn fork(&mut self, id: &str, listener: OwnedFd) -> io::Result<()> {
        os::send(&self.socket, id.as_bytes(), &[listener])?;
        self.read_reply()
    }

    fn read_reply(&mut self) -> io::Result<()> {
        let mut errno = [0];
        self.socket.read_exact(&mut errno)?;
        match errno {
            [0] => Ok(()),
            [errno] => Err(io::Error::from_raw_os_error(errno.into())),
        }
    }
}

impl Drop for Spawner {
    fn drop(&mut self) {
        // Both fail only if it has been reaped already
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Serves the agent. Returns in each forked shim, with the pod's directory and its listener as
/// stdin. Returns `None` in the spawner when the agent has gone.
pub(super) fn serve(run_dir: &Path) -> io::Result<Option<PathBuf>> {
    luthier_env::forking::require_one_thread()?;
    nix::unistd::setsid()?;
    // The kernel then reaps the shims
    os::ignore_signal(Signal::SIGCHLD)?;
    prctl::set_name(c"luthier-fork")?;
    set_command_line(SPAWNER_NAME, run_dir)?;
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut errno = 0;
    loop {
        socket.write_all(&[errno])?;
        let (mut id, mut fds) = ([0; PLACEHOLDER_ID.len()], Vec::new());
        let length = os::receive(&socket, &mut id, &mut fds)?;
        let Some(listener) = fds.pop() else {
            return Ok(None);
        };
        errno = match os::fork_and_continue() {
            Ok(true) => {
                let dir = run_dir.join(OsStr::from_bytes(&id[..length]));
                set_command_line(NAME, &dir)?;
                nix::unistd::dup2_stdin(listener)?;
                return Ok(Some(dir));
            }
            Ok(false) => 0,
            Err(e) => e.raw_os_error().unwrap_or(libc::EIO) as u8,
        };
    }
}

/// Overwrites the arguments of this process, by which agents and `ps` identify it.
fn set_command_line(name: &str, dir: &Path) -> io::Result<()> {
    let addresses = Stat::read("self")?.arguments();
    let room = (addresses.end - addresses.start) as usize;
    let mut line = [name.as_bytes(), dir.as_os_str().as_bytes()].join(&0);
    if line.len() >= room {
        return Err(io::Error::other("the command line cannot be replaced"));
    }
    line.resize(room, 0);
    let memory = File::options().write(true).open("/proc/self/mem")?;
    memory.write_all_at(&line, addresses.start)
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use super::*;
    use crate::shim;
    use std::{env, fs, os::unix::process::CommandExt, process::Stdio, thread};

    #[used]
    #[allow(unsafe_code, reason = "the harness owns `main`")]
    #[unsafe(link_section = ".init_array.00300")]
    static MAIN: extern "C" fn() = main_with_a_thread;

    /// Stands in for a `#[tokio::main]` in the copies of this program that the tests start.
    #[allow(clippy::disallowed_methods, reason = "it needs a real thread")]
    extern "C" fn main_with_a_thread() {
        let Some(entry) = env::var_os("TEST_SHIM_ENTRY") else {
            return;
        };
        thread::spawn(|| {
            loop {
                thread::park();
            }
        });
        if entry == "run_with" {
            shim::run_with(Vec::new);
        } else {
            shim::run_if_asked();
        }
        std::process::exit(2);
    }

    fn program(entry: &str) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(NAME)
            .env("TEST_SHIM_ENTRY", entry)
            .stderr(Stdio::null());
        command
    }

    #[test]
    fn program_with_threads_becomes_a_spawner_of_one_thread() {
        let dir = tempfile::tempdir().unwrap();
        let spawner = Spawner::start(program("run_if_asked"), dir.path())
            .unwrap()
            .unwrap();
        let threads = fs::read_dir(format!("/proc/{}/task", spawner.pid())).unwrap();
        assert_eq!(threads.count(), 1);
    }

    #[test]
    fn program_with_threads_and_own_launchers_refuses_to_fork() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            Spawner::start(program("run_with"), dir.path())
                .unwrap()
                .is_none()
        );
        let log = fs::read_to_string(dir.path().join("shim.log")).unwrap();
        assert!(log.contains("several threads"), "{log}");
    }
}
