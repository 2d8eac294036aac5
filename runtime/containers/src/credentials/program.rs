//! Runs a credential helper or provider, with limits on its time and output.

use super::Fault;
use luthier_env::Env;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use std::{
    io,
    pin::pin,
    process::{Output, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};

const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const MAX_LOGGED_CHARS: usize = 1000;
/// The time for the rest of the output after the exit. A daemon that the program has started, such
/// as gpg-agent, may keep the pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A child that leads a process group. Dropping it before its exit kills the group.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A child that was reaped has no id, so an unrelated group is never killed
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Runs a program with `input` on its standard input. A fault's summary lacks its subject.
pub(super) async fn run(
    env: &Env,
    mut command: Command,
    input: &[u8],
    limit: Duration,
) -> Result<Output, Fault> {
    command.stdin(Stdio::piped()).process_group(0);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut group = Group(command.spawn().map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => Fault::new("was not found", e),
        _ => Fault::new("cannot be started", e),
    })?);

    match env.timeout(limit, exchange(env, &mut group.0, input)).await {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(e)) => Err(Fault::new("failed", e)),
        Err(_) => Err(Fault::new(format!("did not finish within {limit:?}"), "")),
    }
}

/// Describes an unsuccessful exit, with `message` as the detail.
pub(super) fn failure(output: &Output, message: &[u8]) -> Fault {
    let message = String::from_utf8_lossy(message);
    let detail = format!("{:.MAX_LOGGED_CHARS$}", message.trim());
    Fault::new(format!("failed with {}", output.status), detail)
}

async fn exchange(env: &Env, child: &mut Child, input: &[u8]) -> io::Result<Output> {
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut stdin), Some(out), Some(err)) = pipes else {
        return Err(io::Error::other("it has no pipes"));
    };
    let write = async move {
        // A program need not read its input
        let _ = stdin.write_all(input).await;
        io::Result::Ok(())
    };

    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let status = {
        let all = futures::future::try_join3(write, read(out, &mut stdout), read(err, &mut stderr));
        let mut all = pin!(all);
        let exited = luthier_env::select! {
            done = &mut all => done.map(|_| None),
            status = child.wait() => status.map(Some),
        };
        match exited? {
            None => child.wait().await?,
            Some(status) => {
                if let Ok(drained) = env.timeout(DRAIN_TIMEOUT, all).await {
                    drained?;
                }
                status
            }
        }
    };
    Ok(Output {
        status,
        stdout,
        stderr,
    })
}

async fn read(pipe: impl AsyncRead + Unpin, into: &mut Vec<u8>) -> io::Result<()> {
    let mut pipe = pipe.take(MAX_OUTPUT_BYTES + 1);
    while pipe.read_buf(into).await? > 0 {}
    if into.len() as u64 > MAX_OUTPUT_BYTES {
        let why = format!("its output is over {MAX_OUTPUT_BYTES} bytes");
        return Err(io::Error::other(why));
    }
    Ok(())
}
