//! The commands that clients run beside a run's process.

use super::Run;
use crate::group::{Group, exit_code};
use futures::future::{join, try_join};
use luthier_env::{Cancel, Env};
use luthier_orchestrator::fleet::{DriverError, Stream};
use luthier_runtime::{Error, Output, Session, SessionPeer};
use std::{
    convert::Infallible,
    fs::File,
    io::{self, Read},
    os::fd::AsFd,
    process::Stdio,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{ChildStdin, Command},
    sync::{OwnedRwLockReadGuard, mpsc},
};

const CHUNK_BYTES: usize = 32 << 10;
/// The largest capacity that Linux gives the pipe of a user without privileges, by default.
const MAX_PIPE_BYTES: u64 = 1 << 20;

/// Starts `command`, which ends with the returned stream, with `run` and with this process.
pub(super) fn open(
    env: &Env,
    id: &str,
    run: &Run,
    mut command: Command,
) -> Result<Stream, DriverError> {
    let admission = run.commands.clone().try_read_owned().ok();
    let admission = admission.filter(|_| !run.ended.is_cancelled());
    let admission = admission.ok_or_else(|| format!("the process of {id} is not running"))?;

    let program = command.as_std().get_program().to_owned();
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let group = Group::spawn(command, Stdio::null())
        .map_err(|error| format!("cannot run {program:?}: {error}"))?;

    let (session, SessionPeer { input, output }) = Session::new();
    let ended = run.ended.clone();
    let id = id.to_owned();
    let serve = async move {
        let code = attend(group, input, &output, ended, admission).await;
        let code = code.map_err(|error| Error::failed("run a command in", id, error));
        // This fails if the client has gone.
        let _ = output.send(Output::End(code)).await;
    };
    env.spawn("exec", serve).detach();
    Ok(Stream::from_session(env, session))
}

/// Passes on the input and the output of a command, and returns its exit code.
async fn attend(
    mut group: Group,
    input: mpsc::Receiver<luthier_runtime::Command>,
    output: &mpsc::Sender<Output>,
    run_ended: Cancel,
    admission: OwnedRwLockReadGuard<()>,
) -> io::Result<i32> {
    let stdin = group.leader.stdin.take().expect("it is piped");
    let stdout = group.leader.stdout.take().expect("it is piped");
    let stderr = group.leader.stderr.take().expect("it is piped");

    // This does not wait for the client, so one that reads nothing cannot hold up a stop.
    let killed = Cancel::new();
    let wait = async {
        luthier_env::select! {
            _ = group.leader.wait() => {}
            () = output.closed() => {}
            () = run_ended.cancelled() => {}
        }
        let status = group.kill().await;
        drop(admission);
        killed.cancel();
        status
    };
    let relay = try_join(
        forward(stdout, |data| Output::Stdout(data.into()), output, &killed),
        forward(stderr, |data| Output::Stderr(data.into()), output, &killed),
    );

    luthier_env::select! {
        (status, relayed) = join(wait, relay) => relayed.and(status).map(exit_code),
        never = feed(input, stdin) => match never {},
    }
}

async fn feed(
    mut input: mpsc::Receiver<luthier_runtime::Command>,
    mut stdin: ChildStdin,
) -> Infallible {
    while let Some(luthier_runtime::Command::Data(data)) = input.recv().await {
        // A command need not read its input.
        if stdin.write_all(&data).await.is_err() {
            break;
        }
    }
    drop((input, stdin));
    std::future::pending().await
}

/// Sends what the command writes to `pipe`, which does not block.
async fn forward(
    mut pipe: impl AsyncRead + AsFd + Unpin,
    message: fn(Vec<u8>) -> Output,
    output: &mpsc::Sender<Output>,
    killed: &Cancel,
) -> io::Result<()> {
    let send = |data| async move { output.send(message(data)).await.map_err(io::Error::other) };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        luthier_env::select! {
            () = killed.cancelled() => break,
            count = pipe.read(&mut buffer) => match count? {
                0 => return Ok(()),
                count => send(buffer[..count].to_vec()).await?,
            },
        }
    }

    // A process that has left the group can keep the pipe open, so take only what is in it now.
    let mut rest = vec![];
    let pipe = File::from(pipe.as_fd().try_clone_to_owned()?);
    match pipe.take(MAX_PIPE_BYTES).read_to_end(&mut rest) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => send(rest).await,
    }
}
