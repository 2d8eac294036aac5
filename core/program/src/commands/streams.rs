//! The commands `logs` and `exec`, for a driver that serves a `RunRequest`.

use super::{
    command::Command,
    failure::{CommandError, Failure, Result},
    items::find_work,
    output::progress,
    wait::as_exit_code,
};
use crate::escapes::printable;
use luthier_containers::logs::LogOptions;
use luthier_env::Env;
use luthier_orchestrator::fleet::{Client, Spec, State};
use luthier_runtime::{Output, Session};
use std::{
    io::{self, Write},
    process::ExitCode,
};
use tokio::io::AsyncReadExt;

const BUFFER_BYTES: usize = 16 << 10;

#[derive(clap::Args)]
#[group(skip)]
struct Logs {
    /// The name of a work
    name: String,
    /// Waits for the first run, and keeps printing until the run ends
    #[arg(short, long)]
    follow: bool,
    /// Begins this many lines before the end
    #[arg(long, value_name = "LINES")]
    tail: Option<u64>,
}

#[derive(clap::Args)]
#[group(skip)]
struct Exec {
    /// The name of a work
    name: String,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

pub(super) fn commands<W: Spec>() -> [Command<W>; 2] {
    [
        Command::remote("logs", "Prints the output of a work's latest run", logs),
        Command::remote(
            "exec",
            "Runs a command in a work's run, and exits with its code",
            exec,
        ),
    ]
}

async fn logs<W: Spec>(client: &Client<W>, options: Logs) -> Result {
    let name = &options.name;
    find_work(client, name).await?;
    if options.follow {
        let bar = progress("waiting for a run", 1);
        let started = client.until(name, |work| {
            bar.set_message(printable(&work.message));
            match work.state {
                State::Pending => work.last_exit.is_some(),
                State::Starting => false,
                _ => true,
            }
        });
        started.await?;
    }

    let selection = LogOptions::default()
        .with_follow(options.follow)
        .with_tail(options.tail);
    let mut log = client.logs(name, selection).await?;
    let mut buffer = vec![0; BUFFER_BYTES];
    while let length @ 1.. = log.read(&mut buffer).await.map_err(Failure::Stream)? {
        pass_on(io::stdout(), &buffer[..length])?;
    }
    Ok(())
}

async fn exec<W: Spec>(client: &Client<W>, options: Exec) -> Result<ExitCode> {
    let session = client.exec(&options.name, &options.command).await?;
    attach(client.env(), session).await
}

/// Connects a command in a run to this process's standard streams, as `exec` does, and returns the
/// command's exit code.
///
/// # Errors
/// Fails if the session breaks, or stdout or stderr is closed.
pub async fn attach(env: &Env, session: Session) -> Result<ExitCode, CommandError> {
    let Session { input, mut output } = session;
    let forward_input = async move {
        let mut stdin = tokio::io::stdin();
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = stdin.read(&mut buffer).await {
            // A command may end without reading all its input.
            if !input.send(buffer[..length].to_vec()).await {
                break;
            }
        }
        input.close().await;
    };
    env.spawn("input", forward_input).detach();

    while let Some(event) = output.next().await {
        match event {
            Output::Stdout(bytes) => pass_on(io::stdout(), &bytes)?,
            Output::Stderr(bytes) => pass_on(io::stderr(), &bytes)?,
            Output::End(code) => return Ok(as_exit_code(code?).into()),
            _ => {}
        }
    }
    Err(Failure::Stream(io::ErrorKind::UnexpectedEof.into()).into())
}

fn pass_on(mut to: impl Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}
