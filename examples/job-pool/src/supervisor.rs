//! The parent process of one job.
//!
//! Only a parent learns an exit code. If that were the agent, its restart would lose the code.

use crate::run_dir::{Outcome, RunDir};
use luthier::fleet::{Env, files};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use std::{
    io::{self, Read},
    os::{fd::AsFd, unix::process::ExitStatusExt},
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe::Receiver,
    process::{Child, Command},
};

const MAX_LOG_BYTES: u64 = 16 << 20;
/// A result of this size fits into a work's detail, however many characters JSON must escape.
const MAX_RESULT_BYTES: u64 = 2 << 10;
const STOP_GRACE: Duration = Duration::from_secs(5);
/// It kills its own process group at the end of its input.
const GUARD_SCRIPT: &str = "trap '' HUP INT QUIT TERM USR1 USR2; read -r line; kill -s KILL 0";

/// Runs `command`, and records its outcome in `directory`. Standard input must be the run's control
/// FIFO, and standard output its log.
pub async fn supervise(env: &Env, directory: PathBuf, command: &[String]) -> io::Result<()> {
    let directory = RunDir(directory);
    let outcome = match run(env, &directory, command).await {
        Ok(status) => outcome_of(status, &directory),
        Err(error) => Outcome {
            blames_machine: true,
            ..Outcome::failure(format!("cannot run {command:?}: {error}"))
        },
    };
    directory.write_outcome(&outcome)
}

async fn run(env: &Env, directory: &RunDir, command: &[String]) -> io::Result<ExitStatus> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let control = Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let (reader, writer) = io::pipe()?;
    let output = Receiver::from_owned_fd(reader.into())?;

    let child = Command::new(program)
        .args(arguments)
        .current_dir(directory.work())
        .env("JOB_RESULT", directory.result())
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    let group = Pid::from_raw(child.id().ok_or(io::ErrorKind::NotFound)?.cast_signed());
    let mut guard = spawn_guard(group).inspect_err(|_| {
        let _ = killpg(group, Signal::SIGKILL);
    })?;

    let logging = env.spawn("log", copy_log(output));
    let status = wait_or_stop(env, child, group, control).await;
    guard.wait().await?;

    // A process that has left the job's group can keep the pipe open for ever.
    let _ = env.timeout(STOP_GRACE, logging).await;
    status
}

/// Adds a process to the job's group that kills the group when the supervisor dies, even of SIGKILL.
fn spawn_guard(group: Pid) -> io::Result<Child> {
    // While the guard holds the control FIFO, the driver does not take the run for ended.
    let control = io::stdin().as_fd().try_clone_to_owned()?;
    Command::new("/bin/sh")
        .args(["-c", GUARD_SCRIPT])
        .stdin(Stdio::piped())
        .stdout(control)
        .process_group(group.as_raw())
        .spawn()
}

/// Waits for the job, and ends the processes that it leaves behind.
async fn wait_or_stop(
    env: &Env,
    mut child: Child,
    group: Pid,
    mut control: Receiver,
) -> io::Result<ExitStatus> {
    // A signal fails if the group is empty by now, and `wait` keeps its result.
    luthier::env::select! {
        _ = child.wait() => {}
        _ = control.read_u8() => {
            let _ = killpg(group, Signal::SIGTERM);
            let _ = env.timeout(STOP_GRACE, child.wait()).await;
        }
    }
    let _ = killpg(group, Signal::SIGKILL);
    child.wait().await
}

async fn copy_log(mut output: Receiver) -> io::Result<()> {
    let mut log = tokio::io::stdout();
    let copied = tokio::io::copy(&mut (&mut output).take(MAX_LOG_BYTES), &mut log).await;

    // Neither a full log nor a full disk may block the job.
    let dropped = tokio::io::copy(&mut output, &mut tokio::io::sink()).await?;
    if dropped > 0 || copied.is_err() {
        log.write_all(b"\n[the rest of the log was dropped]\n")
            .await?;
    }
    log.flush().await
}

fn outcome_of(status: ExitStatus, directory: &RunDir) -> Outcome {
    let result = match read_result(directory) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Outcome::failure(format!("cannot use $JOB_RESULT: {error}")),
    };
    let signal = status.signal();
    Outcome {
        code: status.code().unwrap_or(128 + signal.unwrap_or(0)),
        message: signal.map(|signal| format!("killed by signal {signal}")),
        result,
        blames_machine: false,
    }
}

fn read_result(directory: &RunDir) -> io::Result<String> {
    let file = files::open_regular(&directory.result())?;
    if file.metadata()?.len() > MAX_RESULT_BYTES {
        return Err(io::Error::other(format!(
            "it has more than {MAX_RESULT_BYTES} bytes"
        )));
    }
    let text = io::read_to_string(file.take(MAX_RESULT_BYTES))?;
    Ok(text.trim_end().to_owned())
}
