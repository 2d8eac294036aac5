//! A process group that does not outlive its owner.

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use std::{
    io,
    os::unix::process::ExitStatusExt,
    process::{ExitStatus, Stdio},
};
use tokio::process::{Child, Command};

/// It kills its own process group at the end of its input.
const GUARD_SCRIPT: &str = "trap '' HUP INT QUIT TERM USR1 USR2; read -r line; kill -s KILL 0";

/// A command and its descendants. They are killed when this is dropped, or when this process dies,
/// even of SIGKILL.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) leader: Child,
    /// A shell in the group. Until it is reaped, no other group can get the ID.
    guard: Child,
    id: Pid,
}

impl Group {
    /// Starts `command` in a new group. `held` stays open until the group has been killed.
    pub(crate) fn spawn(mut command: Command, held: Stdio) -> io::Result<Self> {
        let leader = command.process_group(0).spawn()?;
        let id = Pid::from_raw(leader.id().ok_or(io::ErrorKind::NotFound)?.cast_signed());
        let guard = Command::new("/bin/sh")
            .args(["-c", GUARD_SCRIPT])
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(held)
            .process_group(id.as_raw())
            .spawn()
            .inspect_err(|_| {
                let _ = killpg(id, Signal::SIGKILL);
            })?;
        Ok(Self { leader, guard, id })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // This fails if the group is empty by now.
        let _ = killpg(self.id, signal);
    }

    /// Kills what is left of the group, and returns the leader's status.
    pub(crate) async fn kill(mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::SIGKILL);
        self.guard.wait().await?;
        self.leader.wait().await
    }
}

/// Returns the code that a shell reports for `status`.
pub(crate) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(128 + status.signal().unwrap_or(0))
}
