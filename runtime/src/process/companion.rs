//! A process that outlives the agent as the shims do, and belongs to no pod.

use super::{cleanup, placement};
use crate::{cgroup::Cgroup, marker::MARKER_VARIABLE, os};
use luthier_env::Env;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    ffi::CString,
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A role in which the current program runs again, as a daemon outside the agent's session and
/// cgroup. It serves the `luthier` crate, and is not a stable API.
#[doc(hidden)]
#[derive(Debug)]
pub struct Companion {
    /// The process's `argv[0]`.
    name: &'static str,
    has_entry_point: AtomicBool,
}

impl Companion {
    /// Defines the role. `name` has at most 15 characters, like that of any process.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            has_entry_point: AtomicBool::new(false),
        }
    }

    /// Calls `run` with the connection to the agent and exits, if this process was started in this
    /// role. Call it at the start of `main`, before any thread is spawned.
    pub fn run_if_asked(&self, run: impl FnOnce(UnixStream) -> io::Result<()>) {
        if std::env::args_os()
            .next()
            .is_none_or(|name| name != self.name)
        {
            if nix::unistd::gettid() == nix::unistd::getpid() {
                self.has_entry_point.store(true, Ordering::Relaxed);
            }
            return;
        }
        let ended = self.detach().and_then(run);
        if let Err(error) = &ended {
            eprintln!("{error}");
        }
        std::process::exit(ended.is_err().into());
    }

    /// Returns whether the main thread has called [`run_if_asked`](Self::run_if_asked).
    pub fn is_available(&self) -> bool {
        self.has_entry_point.load(Ordering::Relaxed)
    }

    /// Starts the process for the node of `run_dir`, with `log` as its standard error, and returns
    /// the connection to it. Blocks.
    pub fn start(&self, run_dir: &Path, log: File) -> io::Result<UnixStream> {
        if !self.is_available() {
            return Err(io::Error::other("`main` does not call `run_if_asked`"));
        }
        let (connection, other_end) = UnixStream::pair()?;
        let status = Command::new("/proc/self/exe")
            .arg0(self.name)
            .arg(run_dir)
            .env_clear()
            .env(MARKER_VARIABLE, run_dir.join(self.name))
            .current_dir("/")
            .stdin(OwnedFd::from(other_end))
            .stdout(Stdio::null())
            .stderr(log)
            .status()?;
        if !status.success() {
            return Err(io::Error::other(format!("it ended with {status}")));
        }

        let pid: i32 = Self::receive(&connection, &mut Vec::new())?;
        if let Err(error) = placement::place_apart(&self.group_name(run_dir), pid) {
            tracing::warn!(%error, "{} stays in the agent's cgroup", self.name);
        }
        Ok(connection)
    }

    /// Removes the cgroup of the calling companion, which is about to exit without a successor.
    /// systemd removes a scope itself.
    pub fn leave(&self, run_dir: &Path) -> io::Result<()> {
        let Some(machine) = Cgroup::find("") else {
            return Ok(());
        };
        let group = machine.child(self.group_name(run_dir));
        if group.members().is_empty() {
            return Ok(());
        }
        machine.join(0)?;
        group.remove()
    }

    /// Kills the processes in this role for the node of `run_dir`, and removes their cgroup.
    pub async fn purge(&self, env: &Env, run_dir: &Path) -> io::Result<()> {
        let group = Cgroup::find(self.group_name(run_dir));
        cleanup::kill_and_remove(env, &run_dir.join(self.name), group.as_slice()).await
    }

    /// Sends up to 64 KiB of JSON after its length, with up to eight descriptors. Blocks.
    pub fn send(
        mut to: &UnixStream,
        message: &impl Serialize,
        descriptors: &[OwnedFd],
    ) -> io::Result<()> {
        let body = serde_json::to_vec(message)?;
        let length = u16::try_from(body.len()).map_err(io::Error::other)?;
        let frame = [&length.to_be_bytes()[..], &body[..]].concat();
        let sent = os::send(to, &frame, descriptors)?;
        to.write_all(&frame[sent..])
    }

    /// Receives a message of [`send`](Self::send). Blocks for up to 5 seconds.
    pub fn receive<T: DeserializeOwned>(
        mut from: &UnixStream,
        descriptors: &mut Vec<OwnedFd>,
    ) -> io::Result<T> {
        from.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        let mut length = [0; 2];
        let received = loop {
            // With a timeout, the kernel does not restart the call after a signal
            match os::receive(from, &mut length, descriptors) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        from.read_exact(&mut length[received..])?;

        let mut body = vec![0; u16::from_be_bytes(length).into()];
        from.read_exact(&mut body)?;
        Ok(serde_json::from_slice(&body)?)
    }

    fn detach(&self) -> io::Result<UnixStream> {
        os::daemonize()?;
        luthier_env::forking::release_inherited_files()?;
        nix::unistd::setsid()?;
        nix::sys::prctl::set_name(&CString::new(self.name)?)?;

        let agent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
        Self::send(&agent, &std::process::id(), &[])?;
        Ok(agent)
    }

    fn group_name(&self, run_dir: &Path) -> String {
        let id = run_dir.file_name().unwrap_or_default().display();
        format!("{}-{id}", self.name)
    }
}
