//! Child processes.

use crate::Outcome;
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Returns the directory into which `cargo xtask test` unpacks programs: `$LUTHIER_TOOLS`, or else
/// `target/tools` of this checkout.
pub fn tools_dir() -> PathBuf {
    if let Some(dir) = env::var_os("LUTHIER_TOOLS") {
        return dir.into();
    }
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    let checkout = checkout.expect("this crate should be in xtask/lab");
    checkout.join("target/tools")
}

/// Finds a program in [`tools_dir`], on the path, or in the `sbin` directories.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let tools = [tools_dir()];
    let path = env::var_os("PATH").unwrap_or_default();
    let sbin = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = tools.into_iter().chain(env::split_paths(&path)).chain(sbin);
    directories.map(|d| d.join(name)).find(|p| p.is_file())
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// Fails if the exit status is not 0. The error contains the command's standard error.
pub fn output(command: &mut Command) -> Outcome<String> {
    let output = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?}: {}: {stderr}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Kills the processes in a network namespace, the shims that serve `run_dir`, and the descendants
/// of both. Parents go first, so that none sees its child end.
pub(crate) fn kill_all_in(namespace: &Path, run_dir: &str) -> Outcome {
    let namespace = fs::read_link(namespace)?;
    let (mut doomed, mut others) = (vec![], vec![]);
    for entry in fs::read_dir("/proc")?.flatten() {
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            value?.trim().parse::<i32>().ok()
        };
        let (Some(pid), Some(parent)) = (field("Pid:"), field("PPid:")) else {
            continue;
        };
        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        let is_shim = command.starts_with(&format!("luthier-shim\0{run_dir}/"));
        if is_shim || fs::read_link(entry.path().join("ns/net")).is_ok_and(|own| own == namespace) {
            doomed.push(pid);
        } else {
            others.push((pid, parent));
        }
    }
    while let Some(at) = others.iter().position(|(_, of)| doomed.contains(of)) {
        doomed.push(others.swap_remove(at).0);
    }
    for pid in doomed {
        // A process may have ended with its parent.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    Ok(())
}

/// Kills the children of a stopped process, and returns once they have ended.
pub(crate) fn kill_children(parent: u32) {
    let is_live_child = |pid: &i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{parent}\n")) && !status.contains("\nState:\tZ")
    };
    let entries = fs::read_dir("/proc").expect("/proc should be readable");
    let names = entries.flatten().map(|entry| entry.file_name());
    let pids = names.filter_map(|name| name.to_str()?.parse().ok());
    let children = Vec::from_iter(pids.filter(is_live_child));

    for pid in &children {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL); // it may have ended
    }
    crate::wait::blocking("the children have ended", || {
        !children.iter().any(is_live_child)
    });
}

/// A server process with a log file. It is killed when dropped, and a panic prints its log.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts `command`, and returns once it has printed a line that contains `ready`.
    ///
    /// # Errors
    /// Fails if the process exits before that. The error contains its output.
    pub fn start(mut command: Command, log: &Path, ready: &str) -> Outcome<Self> {
        let mut file = File::create(log)?;
        let (reader, writer) = io::pipe()?;
        command.stdin(Stdio::null());
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
        let daemon = Self {
            child: child.map_err(|e| format!("{command:?}: {e}"))?,
            log: log.to_owned(),
        };
        // `command` holds the pipe's write end, which would hide the child's exit.
        drop(command);
        let mut lines = BufReader::new(reader);
        let mut line = String::new();
        while !line.contains(ready) {
            line.clear();
            if lines.read_line(&mut line)? == 0 {
                return Err(format!(
                    "{}: the process exited before it was ready:\n{}",
                    log.display(),
                    daemon.log()
                )
                .into());
            }
            file.write_all(line.as_bytes())?;
        }
        std::thread::Builder::new().spawn(move || io::copy(&mut lines, &mut file))?;
        Ok(daemon)
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, named without `SIG`. For `STOP`, returns when all threads have stopped.
    ///
    /// # Panics
    /// Panics if there is no such signal or process.
    pub fn signal(&self, name: &str) {
        let signal: Signal = format!("SIG{name}")
            .parse()
            .expect("the signal name should be valid");
        let pid = Pid::from_raw(self.id().cast_signed());
        kill(pid, signal).expect("the process should exist");
        if signal == Signal::SIGSTOP {
            // One thread receives the signal, and the others run on until it is scheduled.
            let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
            waitid(Id::Pid(pid), flags).expect("the process should be a child");
        }
    }

    /// Waits for the process to exit, and returns whether it exited with 0.
    pub fn wait(&mut self) -> bool {
        self.child.wait().is_ok_and(|status| status.success())
    }

    /// Returns the output so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_else(|e| e.to_string())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.log());
        }
    }
}
