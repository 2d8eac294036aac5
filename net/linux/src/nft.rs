//! Runs the `nft` program.

use luthier_env::Env;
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

/// The `nft` program of this machine.
///
/// It acts on the network namespace of the thread that polls the call.
#[derive(Clone, Debug)]
pub struct Nft {
    env: Env,
    program: PathBuf,
}

impl Nft {
    /// Finds `nft` on `PATH` or in `/usr/local/sbin`, `/usr/sbin` or `/sbin`.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if it is not installed.
    pub fn find(env: &Env) -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .filter(|directory| directory.is_absolute())
            .chain(SYSTEM_DIRECTORIES.map(PathBuf::from))
            .map(|directory| directory.join("nft"))
            .find(|program| is_executable(program))
            .map(|program| Self {
                env: env.clone(),
                program,
            })
            .ok_or_else(|| {
                let why = "it is not on PATH or in /usr/sbin; install the nftables package";
                Error::new(ErrorKind::Unsupported(why.into()), "find", "nft")
            })
    }

    /// Runs `script` as one transaction and returns what it printed.
    ///
    /// If the call is dropped or this process is killed, the script takes effect whole or not
    /// at all.
    ///
    /// # Errors
    /// [`ErrorKind::Denied`] without `CAP_NET_ADMIN`. [`ErrorKind::Failed`] with nft's message if
    /// the script is rejected, or after 30 seconds.
    pub async fn run(&self, script: &str) -> Result<String> {
        let subject = || self.program.display().to_string();
        let io_error = |source| Error::io("run", subject(), source);
        let output = Command::new(&self.program)
            .args(["-f", "-"])
            .env("LC_ALL", "C")
            .stdin(memory_file(script).map_err(io_error)?)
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

    /// Deletes the table `name` of `family` (such as `inet`). Succeeds if there is none.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn delete_table(&self, family: &str, name: &str) -> Result<()> {
        // `destroy table` needs nft 1.0.8 and Linux 6.3.
        let script = format!("add table {family} {name}\ndelete table {family} {name}\n");
        self.run(&script).await.map(drop)
    }
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Through a pipe, nft would commit the first part of a script whose writer was killed.
fn memory_file(script: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("nft-script", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(script.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Joins nft's messages and the statements they quote, without the lines that underline them.
fn one_line(stderr: &str) -> String {
    let lines = stderr.lines().map(str::trim);
    let lines: Vec<_> = lines
        .filter(|line| !line.chars().all(|c| matches!(c, '^' | '~' | ' ')))
        .collect();
    lines.join(": ").chars().take(MAX_MESSAGE_CHARS).collect()
}
