//! Runs one plugin, within limits of time and output.

use luthier_env::Env;
use luthier_net::{Error, ErrorKind, Result};
use nix::{
    sys::{
        memfd::{MFdFlags, memfd_create},
        signal::{Signal, killpg},
    },
    unistd::Pid,
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    ffi::OsString,
    fs::File,
    io::{self, Seek, Write},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::{Child, Command},
};

const MAX_STDOUT_BYTES: u64 = 1 << 20;
const MAX_STDERR_BYTES: u64 = 64 << 10;
const MAX_MESSAGE_CHARS: usize = 400;
/// The time for which output is read after a plugin exits, if a child keeps its pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a killed plugin is awaited. One that is stuck in the kernel takes longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// A program cannot be run while its installer has it open for writing.
const BUSY_RETRIES: u32 = 20;
const BUSY_DELAY: Duration = Duration::from_millis(50);
/// Appended to `PATH`, since plugins run `iptables`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";
const VARIABLES: [&str; 4] = ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS"];

/// The values of `CNI_CONTAINERID`, `CNI_NETNS`, `CNI_IFNAME` and `CNI_ARGS`.
pub(super) type Variables = [OsString; 4];

/// The plugins of some directories.
#[derive(Copy, Clone, Debug)]
pub(super) struct Executor<'a> {
    pub(super) env: &'a Env,
    pub(super) bin_dirs: &'a [PathBuf],
    pub(super) timeout: Duration,
}

/// The failure of a run.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) error: Error,
    /// Whether the plugin reported it. Otherwise the plugin is missing, hung or crashed.
    pub(super) reported: bool,
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        fault.error
    }
}

#[derive(Deserialize)]
struct ErrorResult {
    #[serde(default)]
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl Executor<'_> {
    pub(super) fn find(&self, program: &str) -> Result<PathBuf> {
        let is_executable = |path: &PathBuf| {
            let file = path.metadata();
            file.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
        };
        let mut paths = self.bin_dirs.iter().map(|dir| dir.join(program));
        paths.find(is_executable).ok_or_else(|| {
            let why = format!("it is not in {:?}; install it there", self.bin_dirs);
            let subject = format!("CNI plugin {program}");
            Error::new(ErrorKind::NotReady(why), "find", subject)
        })
    }

    /// Returns the standard output of a plugin that succeeds.
    pub(super) async fn run(
        &self,
        program: &str,
        command: &str,
        variables: &Variables,
        config: &Value,
    ) -> std::result::Result<Vec<u8>, Fault> {
        let unreported = |error| Fault {
            error,
            reported: false,
        };
        let path = self.find(program).map_err(unreported)?;
        let failed = |why| unreported(error(program, command, ErrorKind::Failed(why)));
        let child = self.spawn(path, command, variables, config).await;
        let mut child = child.map_err(|e| failed(format!("it cannot be started: {e}")))?;
        let (mut stdout, mut stderr) = (vec![], vec![]);
        let wait = self.wait(&mut child, &mut stdout, &mut stderr);
        let status = match self.env.timeout(self.timeout, wait).await {
            Ok(status) => status.map_err(|e| e.to_string()),
            Err(_) => Err(format!("no result after {:?}", self.timeout)),
        };
        let with_stderr = |why: String| match excerpt(&stderr) {
            text if text.is_empty() => failed(why),
            text => failed(format!("{why}: {text}")),
        };
        let status = match status {
            Ok(status) if status.success() => return Ok(stdout),
            Ok(status) => status,
            Err(why) => {
                self.kill(&mut child).await;
                return Err(with_stderr(format!("{why}, so it was killed")));
            }
        };
        match serde_json::from_slice::<ErrorResult>(&stdout) {
            Ok(result) => Err(Fault {
                error: error(program, command, result.kind()),
                reported: true,
            }),
            Err(_) if stdout.is_empty() => Err(with_stderr(format!("it crashed ({status})"))),
            Err(_) => Err(with_stderr(format!(
                "it crashed ({status}) and printed {:?}",
                excerpt(&stdout)
            ))),
        }
    }

    async fn spawn(
        &self,
        path: PathBuf,
        verb: &str,
        variables: &Variables,
        config: &Value,
    ) -> io::Result<Child> {
        // Through a pipe, a plugin that does not read would block this process.
        let mut stdin = File::from(memfd_create("cni-config", MFdFlags::MFD_CLOEXEC)?);
        stdin.write_all(config.to_string().as_bytes())?;
        stdin.rewind()?;
        let mut search = std::env::var_os("PATH").unwrap_or_default();
        search.push(if search.is_empty() { "" } else { ":" });
        search.push(SYSTEM_PATH);
        let plugins = std::env::join_paths(self.bin_dirs).map_err(io::Error::other)?;
        let mut command = Command::new(path);
        command
            .env("PATH", search)
            .env("CNI_PATH", plugins)
            .env("CNI_COMMAND", verb)
            .envs(VARIABLES.iter().zip(variables))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        for _ in 0..BUSY_RETRIES {
            match command.spawn() {
                Err(e) if e.kind() == io::ErrorKind::ExecutableFileBusy => {}
                spawned => return spawned,
            }
            self.env.sleep(BUSY_DELAY).await;
        }
        command.spawn()
    }

    async fn wait(
        &self,
        child: &mut Child,
        stdout: &mut Vec<u8>,
        stderr: &mut Vec<u8>,
    ) -> io::Result<ExitStatus> {
        let (Some(out), Some(err)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(io::Error::other("it has no pipes"));
        };
        let mut read = Box::pin(async {
            tokio::try_join!(biased; read_result(out, stdout), read_log(err, stderr)).map(drop)
        });
        let exited = luthier_env::select! {
            read = &mut read => read.map(|()| None),
            status = child.wait() => status.map(Some),
        };
        match exited? {
            None => child.wait().await,
            Some(status) => {
                let drained = self.env.timeout(DRAIN_TIMEOUT, read).await;
                drained.unwrap_or(Ok(())).map(|()| status)
            }
        }
    }

    /// Kills the plugin with the plugins to which it delegates.
    async fn kill(&self, child: &mut Child) {
        // Once the child is reaped it has no id, so an unrelated process group is never killed.
        let Some(id) = child.id().and_then(|id| i32::try_from(id).ok()) else {
            return;
        };
        let killed = killpg(Pid::from_raw(id), Signal::SIGKILL);
        if self.env.timeout(KILL_TIMEOUT, child.wait()).await.is_err() {
            tracing::warn!("the CNI plugin with process id {id} outlives SIGKILL ({killed:?})");
        }
    }
}

impl ErrorResult {
    fn kind(self) -> ErrorKind {
        let text = excerpt(format!("{}\n{}", self.msg, self.details).as_bytes());
        match self.code {
            // The specification has no code for it; this is host-local's message.
            _ if text.contains("no IP addresses available") => ErrorKind::Exhausted,
            1 | 2 => ErrorKind::Unsupported(text),
            11 | 50 | 51 => ErrorKind::NotReady(text),
            code => ErrorKind::Failed(format!("{text} (code {code})")),
        }
    }
}

pub(super) fn error(program: &str, command: &str, kind: ErrorKind) -> Error {
    Error::new(kind, "run", format!("CNI plugin {program} ({command})"))
}

/// Returns the error for a plugin that succeeded and printed something other than a result.
pub(super) fn malformed(program: &str, command: &str, why: &str, output: &[u8]) -> Error {
    let (why, output) = (excerpt(why.as_bytes()), excerpt(output));
    let why = format!("its output is not a CNI result ({why}): {output:?}");
    error(program, command, ErrorKind::Failed(why))
}

async fn read_result(pipe: impl AsyncRead + Unpin, into: &mut Vec<u8>) -> io::Result<()> {
    if pipe.take(MAX_STDOUT_BYTES + 1).read_to_end(into).await? as u64 > MAX_STDOUT_BYTES {
        let why = format!("it printed more than {MAX_STDOUT_BYTES} bytes");
        return Err(io::Error::other(why));
    }
    Ok(())
}

/// Keeps the start of a log and discards the rest.
async fn read_log(pipe: impl AsyncRead + Unpin, into: &mut Vec<u8>) -> io::Result<()> {
    let mut start = pipe.take(MAX_STDERR_BYTES);
    start.read_to_end(into).await?;
    let mut rest = start.into_inner();
    let mut sink = tokio::io::sink();
    tokio::io::copy(&mut rest, &mut sink).await.map(drop)
}

/// Returns the start of some output as one line that fits into an event.
fn excerpt(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let words = words.filter(|word| !word.is_empty());
    let chars = words.flat_map(|word| [' '].into_iter().chain(word.chars()));
    chars.skip(1).take(MAX_MESSAGE_CHARS).collect()
}
