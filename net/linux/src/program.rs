//! Finds and runs the machine's programs, such as `nft` and `iptables`.

use luthier_env::{Env, program_candidates};
use luthier_net::{Error, ErrorKind, Result};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::{
    fs::File,
    io::{self, Seek, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use tokio::process::Command;

/// Searched after `PATH`, which often lacks them.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_CHARS: usize = 1000;

/// A program of this machine. It runs in the network namespace of the thread that polls the call.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    env: Env,
    path: PathBuf,
}

impl Program {
    pub(crate) fn find(env: &Env, name: &str) -> Option<Self> {
        program_candidates(name, &SYSTEM_DIRECTORIES)
            .into_iter()
            .find(|program| program.is_absolute() && is_executable(program))
            .map(|path| Self {
                env: env.clone(),
                path,
            })
    }

    /// Runs the program with `input` as its standard input, and returns what it printed.
    pub(crate) async fn run(&self, arguments: &[&str], input: &str) -> Result<String> {
        let subject = || self.path.display().to_string();
        let io_error = |source| Error::io("run", subject(), source);
        let output = Command::new(&self.path)
            .args(arguments)
            .env("LC_ALL", "C")
            .stdin(memory_file(input).map_err(io_error)?)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .output();
        let Ok(output) = self.env.timeout(TIMEOUT, output).await else {
            let kind = ErrorKind::Failed(format!("no result after {TIMEOUT:?}"));
            return Err(Error::new(kind, "run", subject()));
        };
        let output = output.map_err(io_error)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let message = match one_line(&String::from_utf8_lossy(&output.stderr)) {
            message if message.is_empty() => output.status.to_string(),
            message => message,
        };
        let kind = if message.contains("Operation not permitted") {
            ErrorKind::Denied(message)
        } else {
            ErrorKind::Failed(message)
        };
        Err(Error::new(kind, "run", subject()))
    }
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Through a pipe, nft would commit the first part of a script whose writer was killed.
fn memory_file(script: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("script", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(script.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Joins the messages and the statements they quote, without the lines that underline them.
fn one_line(stderr: &str) -> String {
    let lines = stderr.lines().map(str::trim);
    let lines: Vec<_> = lines
        .filter(|line| !line.chars().all(|c| matches!(c, '^' | '~' | ' ')))
        .collect();
    lines.join(": ").chars().take(MAX_MESSAGE_CHARS).collect()
}
