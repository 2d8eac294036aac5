//! The parent process of one run.
//!
//! Only a parent learns an exit code. If that were the agent, its restart would lose the code.

use crate::{
    ProcessConfig,
    group::{Group, exit_code},
    run_dir::{Launch, Outcome, RunDir},
    terms::Terms,
};
use luthier_env::Env;
use luthier_orchestrator::fleet::RunLease;
use nix::{
    sys::{signal::Signal, stat},
    unistd::{self, Pid},
};
use std::{
    io::{self, Read},
    os::{fd::AsFd, unix::process::ExitStatusExt},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe::Receiver,
    process::Command,
};

const FIRST_ARGUMENT: &str = "supervise";
const MAX_LOG_BYTES: u64 = 16 << 20;
/// A result of this size fits into a work's detail, however many characters JSON must escape.
const MAX_RESULT_BYTES: u64 = 2 << 10;
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const LEASE_HAS_ENDED: &str = "the lease has ended";

/// Whether the main thread has called [`run_if_asked`], so that this program can be a supervisor.
static HAS_ENTRY_POINT: AtomicBool = AtomicBool::new(false);

/// Supervises a run and exits, if this process was started for that. Otherwise returns immediately.
///
/// [`Processes`](crate::Processes) starts the current program again as the parent of each run, so
/// call this first in `main`. A fleet's `Program` does. Without the call, each start fails. A call
/// from another thread, such as a test's, does not count: see
/// [`with_supervisor`](crate::Processes::with_supervisor).
///
/// A supervisor has the first argument `supervise`, and its run's FIFO as standard input. So your
/// program can have a command of that name too.
pub fn run_if_asked() {
    let Some(directory) = asked_directory() else {
        if thread::current().name() == Some("main") {
            HAS_ENTRY_POINT.store(true, Ordering::Relaxed);
        }
        return;
    };

    leave_terminal();
    let run_to_end = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build()?;
        let ended = runtime.block_on(supervise(&directory));
        runtime.shutdown_background();
        ended
    };
    // Under `#[tokio::main]`, the calling thread cannot enter another runtime.
    let ended = thread::scope(|scope| scope.spawn(run_to_end).join());
    if let Ok(Err(error)) = &ended {
        eprintln!("error: {error}");
    }
    std::process::exit(i32::from(!matches!(ended, Ok(Ok(())))));
}

/// Returns this program, if it can be a supervisor.
pub(crate) fn this_program() -> io::Result<PathBuf> {
    if !HAS_ENTRY_POINT.load(Ordering::Relaxed) {
        return Err(io::Error::other(
            "call luthier::fleet::processes::run_if_asked() first in `main`, or in a test name a \
             program that does with Processes::with_supervisor",
        ));
    }
    if cfg!(target_os = "linux") {
        // This path works even after an upgrade has replaced the file.
        Ok("/proc/self/exe".into())
    } else {
        std::env::current_exe()
    }
}

/// Returns the command that makes `program` the supervisor of `directory`. Its standard input must
/// be the run's control FIFO, and its output the log.
pub(crate) fn command(program: &Path, directory: &RunDir) -> Command {
    let mut command = Command::new(program);
    command.arg(FIRST_ARGUMENT).arg(&directory.0);
    command
}

/// Starts a session, so that a run can neither write to the agent's terminal nor wait for it.
fn leave_terminal() {
    // The leader of a process group cannot, so this passes through the agent's. Both calls fail
    // only if the agent has just exited, and the run then keeps the terminal.
    if let Ok(agents) = unistd::getpgid(Some(unistd::getppid())) {
        let _ = unistd::setpgid(Pid::this(), agents).and_then(|()| unistd::setsid());
    }
}

fn asked_directory() -> Option<RunDir> {
    let mut arguments = std::env::args_os().skip(1);
    arguments.next().filter(|first| first == FIRST_ARGUMENT)?;
    let directory = RunDir(arguments.next()?.into());

    let input = stat::fstat(io::stdin()).ok()?;
    let control = stat::stat(&directory.control()).ok()?;
    (input.st_dev == control.st_dev && input.st_ino == control.st_ino).then_some(directory)
}

/// Runs the process of `directory`, and records its outcome there.
async fn supervise(directory: &RunDir) -> io::Result<()> {
    let env = Env::real();
    let outcome = match prepare(&env, directory) {
        Ok((config, lease)) => match run(&env, directory, &config, lease.as_ref()).await {
            Ok(outcome) => outcome,
            Err(error) => Outcome {
                blames_machine: true,
                ..Outcome::failure(format!("cannot run {:?}: {error}", config.command))
            },
        },
        Err(error) => Outcome::failure(format!("cannot run the process: {error}")),
    };
    directory.write_outcome(&outcome)
}

/// Returns the run's configuration and its lease, unless the run must not start.
fn prepare(env: &Env, directory: &RunDir) -> io::Result<(ProcessConfig, Option<RunLease>)> {
    // An agent of the job pool of 0.1 stores none, and runs `supervise DIRECTORY -- COMMAND`.
    // Without /proc, it starts the new program once an upgrade has replaced the file.
    let of_arguments = || Launch {
        config: ProcessConfig::new(std::env::args().skip(4)),
        terms: Terms::default(),
    };
    let Launch { config, terms } = directory.read_launch()?.unwrap_or_else(of_arguments);
    config.validate()?;

    let Some(path) = terms.lease else {
        return Ok((config, None));
    };
    let lease = RunLease::open(env, &path)?;
    if lease.time_left().is_zero() {
        return Err(io::Error::other(LEASE_HAS_ENDED));
    }
    Ok((config, Some(lease)))
}

async fn run(
    env: &Env,
    directory: &RunDir,
    config: &ProcessConfig,
    lease: Option<&RunLease>,
) -> io::Result<Outcome> {
    let mut control = Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let (reader, writer) = io::pipe()?;
    let output = Receiver::from_owned_fd(reader.into())?;

    let Some((program, arguments)) = config.command.split_first() else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let mut command = Command::new(program);
    directory.enter(&mut command, &config.env);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);
    // While the group holds the control FIFO, the driver does not take the run for ended.
    let mut group = Group::spawn(command, io::stdin().as_fd().try_clone_to_owned()?.into())?;

    let logging = env.spawn("log", copy_log(output));
    let exit_or_stop = async {
        luthier_env::select! {
            _ = group.leader.wait() => {}
            _ = control.read_u8() => {
                group.signal(Signal::SIGTERM);
                let _ = env.timeout(config.stop_grace, group.leader.wait()).await;
            }
        }
    };
    // The lease cuts a grace period short too, because a successor may start after its end.
    let has_lapsed = luthier_env::select! {
        () = exit_or_stop => false,
        () = end_of(lease) => true,
    };
    let status = group.kill().await;

    // A process that has left the group can keep the pipe open for ever.
    let _ = env.timeout(LOG_DRAIN_TIMEOUT, logging).await;
    if has_lapsed {
        return Ok(Outcome::failure(LEASE_HAS_ENDED.to_owned()));
    }
    Ok(outcome_of(status?, directory))
}

async fn end_of(lease: Option<&RunLease>) {
    match lease {
        Some(lease) => lease.ended().await,
        None => std::future::pending().await,
    }
}

async fn copy_log(mut output: Receiver) -> io::Result<()> {
    let mut log = tokio::io::stdout();
    let copied = tokio::io::copy(&mut (&mut output).take(MAX_LOG_BYTES), &mut log).await;

    // Neither a full log nor a full disk may block the run.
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
        code: exit_code(status),
        message: signal.map(|signal| format!("killed by signal {signal}")),
        result,
        blames_machine: false,
    }
}

fn read_result(directory: &RunDir) -> io::Result<String> {
    let file = luthier_fstree::open_regular(&directory.result())?;
    if file.metadata()?.len() > MAX_RESULT_BYTES {
        return Err(io::Error::other(format!(
            "it has more than {MAX_RESULT_BYTES} bytes"
        )));
    }
    let text = io::read_to_string(file.take(MAX_RESULT_BYTES))?;
    Ok(text.trim_end().to_owned())
}
