//! A bounded pause of the containers that have mounted a directory.
//!
//! It uses `SIGSTOP`, because a node without root often has no cgroup to freeze. A writer that is
//! not found keeps running, so the caller must check that the directory has not changed.

use crate::terms::WITHOUT_PAUSE;
use luthier_env::message;
use luthier_fstree::{Mount, MountTable, is_same_file};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    fs,
    io::{self, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

/// Less than a liveness probe with default settings takes to fail three times.
const MAX_PAUSE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLLS: usize = 200;
/// Continues the processes on its input once that ends, or after `$0` seconds. As a process group of
/// its own, it does so even if this process is killed or suspended.
const WATCHDOG: &str = r#"
    all=
    finish() { kill -CONT $all; kill -KILL 0; }
    trap '' HUP INT TERM
    trap finish ALRM
    { sleep "$0"; kill -ALRM $$; } &
    while read -r pid; do all="$pid $all"; done
    finish
"#;

/// Returns whether a running container has mounted the canonical path `directory`, or a part of it.
pub(super) fn is_in_use(directory: &Path) -> io::Result<bool> {
    Ok(!Volume::at(directory)?.running_processes()?.is_empty())
}

/// Calls `work` while the containers of the canonical path `directory` are stopped. They continue
/// after [`MAX_PAUSE`] even if it has not returned.
pub(super) fn during(directory: &Path, work: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let volume = Volume::at(directory)?;
    if volume.running_processes()?.is_empty() {
        return work();
    }

    let mut pause = Pause::new(MAX_PAUSE)?;
    // A process may fork before its signal arrives, and ends its system call before it stops.
    for _ in 0..MAX_POLLS {
        let running = volume.running_processes()?;
        if running.is_empty() || pause.watchdog.try_wait()?.is_some() {
            break;
        }
        running.into_iter().try_for_each(|pid| pause.stop(pid))?;
        // Only its parent can wait for a process to stop.
        thread::park_timeout(POLL_INTERVAL);
    }
    work()
}

/// Stopped processes, which continue when this is dropped.
struct Pause {
    stopped: Vec<Pid>,
    watchdog: Child,
}

impl Pause {
    fn new(limit: Duration) -> io::Result<Self> {
        let watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG, &limit.as_secs().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|e| {
                io::Error::other(message!(
                    "pausing its containers needs /bin/sh: {e}. Use {WITHOUT_PAUSE}"
                ))
            })?;
        Ok(Self {
            stopped: Vec::new(),
            watchdog,
        })
    }

    fn stop(&mut self, pid: Pid) -> io::Result<()> {
        if let Some(input) = &mut self.watchdog.stdin
            && !self.stopped.contains(&pid)
        {
            input.write_all(format!("{pid}\n").as_bytes())?;
            self.stopped.push(pid);
        }
        // It may have exited.
        let _ = kill(pid, Signal::SIGSTOP);
        Ok(())
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // Children first, so that a shell does not find its job stopped.
        for pid in self.stopped.iter().rev() {
            let _ = kill(*pid, Signal::SIGCONT);
        }
        // This closes its input.
        let _ = self.watchdog.wait();
    }
}

struct Volume<'a> {
    directory: &'a Path,
    /// The mount that has the directory. A chroot may hide it.
    mount: Option<Mount>,
}

impl<'a> Volume<'a> {
    fn at(directory: &'a Path) -> io::Result<Self> {
        let mount = MountTable::read()?.enclosing(directory).cloned();
        Ok(Self { directory, mount })
    }

    /// Returns the processes of its containers that are not stopped, in the order of their IDs.
    fn running_processes(&self) -> io::Result<Vec<Pid>> {
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let process = entry.path();
            if let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>()
                && is_in_container(&process)
                && let Ok(mounts) = fs::read(process.join("mountinfo"))
                && MountTable::parse(&mounts)
                    .mounts()
                    .iter()
                    .any(|mount| self.is_shown_by(&process, mount))
                && is_running(&process)
            {
                found.push(Pid::from_raw(pid));
            }
        }
        Ok(found)
    }

    /// Returns whether a mount of `process` is this directory or a part of it.
    fn is_shown_by(&self, process: &Path, mount: &Mount) -> bool {
        let outside = match &self.mount {
            Some(own) if own.file_system != mount.file_system => return false,
            Some(own) => match mount.root.strip_prefix(&own.root) {
                Ok(rest) => own.point.join(rest),
                Err(_) => return false,
            },
            None => self.directory.to_owned(),
        };
        let inside: PathBuf = mount.point.components().skip(1).collect();
        outside.starts_with(self.directory)
            && is_same_file(&outside, &process.join("root").join(inside)).unwrap_or(false)
    }
}

/// A service of the machine may have mounts of its own, but shares the root or the process IDs.
fn is_in_container(process: &Path) -> bool {
    let own = Path::new("/proc/self");
    ["ns/pid", "root"]
        .iter()
        .all(|name| is_same_file(&own.join(name), &process.join(name)).is_ok_and(|same| !same))
}

/// Returns whether any thread is neither stopped nor dead. See proc_pid_stat(5).
fn is_running(process: &Path) -> bool {
    let mut threads = fs::read_dir(process.join("task"))
        .into_iter()
        .flatten()
        .flatten();
    threads.any(|thread| {
        let stat = fs::read(thread.path().join("stat")).unwrap_or_default();
        let after_name = stat.rsplit(|byte| *byte == b')').next().unwrap_or_default();
        after_name
            .get(1)
            .is_some_and(|state| !b"TtZX".contains(state))
    })
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::admin::HANG_TIMEOUT;
    use luthier_env::Env;
    use nix::{
        sys::wait::{WaitPidFlag, WaitStatus, waitpid},
        unistd::getpgid,
    };

    const LIMIT_SECONDS: u64 = 3600;

    /// Returns the process that sleeps for the limit, once the watchdog has read all its input.
    fn timer_of(watchdog: &Child) -> Option<Pid> {
        let group = Pid::from_raw(watchdog.id().cast_signed());
        let read = |pid: Pid, name: &str| {
            fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
        };
        let command = format!("sleep\0{LIMIT_SECONDS}\0");
        let timer = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
            .map(Pid::from_raw)
            .filter(|pid| getpgid(Some(*pid)) == Ok(group))
            .find(|pid| read(*pid, "cmdline").ends_with(&command))?;
        read(group, "stat").contains(") S ").then_some(timer)
    }

    /// Ends the watchdog's sleep early. A short limit could lapse before the pause has begun.
    async fn skip_to_limit(watchdog: &Child) {
        let env = Env::real();
        let deadline = env.now() + HANG_TIMEOUT;
        loop {
            if let Some(timer) = timer_of(watchdog) {
                kill(timer, Signal::SIGKILL).unwrap();
                return;
            }
            assert!(env.now() < deadline, "nothing sleeps for the limit");
            env.sleep(POLL_INTERVAL).await;
        }
    }

    #[tokio::test]
    async fn watchdog_ends_a_pause_at_its_limit_and_when_its_input_closes() {
        for closes_input in [false, true] {
            let mut writer = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            let pid = Pid::from_raw(writer.id().cast_signed());
            let mut pause = Pause::new(Duration::from_secs(LIMIT_SECONDS)).unwrap();
            pause.stop(pid).unwrap();
            waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();

            if closes_input {
                pause.watchdog.stdin = None;
            } else {
                skip_to_limit(&pause.watchdog).await;
            }

            let status = waitpid(pid, Some(WaitPidFlag::WCONTINUED));
            assert_eq!(status, Ok(WaitStatus::Continued(pid)));
            drop(pause);
            writer.wait().unwrap();
        }
    }
}
