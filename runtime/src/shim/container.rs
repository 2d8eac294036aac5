//! The shim's state of one container.

use super::{
    LaunchContext, Launcher, Namespaces,
    log::{Log, Stream},
    wire::{ExitRecord, Launch, Status},
};
use crate::{
    cgroup::Cgroup,
    marker::{kill_all, marked_processes},
    os,
};
use nix::{errno::Errno, sched::CloneFlags, unistd};
use std::{
    io::ErrorKind,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

/// A container that the shim was requested to start or stop.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) dir: PathBuf,
    pub(super) launch: Launch,
    pub(super) status: Status,
    pub(super) group: Option<Cgroup>,
    /// The stdout and stderr pipes, or a PTY master and `None`.
    pub(super) outputs: [Option<OwnedFd>; 2],
    pub(super) input: Option<OwnedFd>,
    /// Input that has not been written to the process yet.
    pub(super) waiting_input: Vec<u8>,
    /// Whether to close stdin once `waiting_input` is written.
    pub(super) close_input: bool,
    pub(super) log: Log,
    pub(super) kill_at: Option<Instant>,
    /// The exit code and signal of the main process, once it has exited.
    pub(super) main_exit: Option<(i32, Option<i32>)>,
    pub(super) namespaces: Arc<Namespaces>,
    /// The PID namespace of [`Launch::pid_target`].
    pub(super) target_pids: Option<OwnedFd>,
}

impl Container {
    pub(super) fn new(id: &str, dir: PathBuf, launch: Launch) -> Self {
        Self {
            id: id.to_owned(),
            dir,
            launch,
            status: Status::default(),
            group: None,
            outputs: [None, None],
            input: None,
            waiting_input: Vec::new(),
            close_input: false,
            log: Log::default(),
            kill_at: None,
            main_exit: None,
            namespaces: Arc::default(),
            target_pids: None,
        }
    }

    pub(super) fn context(&self) -> LaunchContext<'_> {
        LaunchContext {
            id: &self.id,
            dir: &self.dir,
            spec: &self.launch.spec,
            group: self.group.as_ref(),
            oom_score_adj: self.launch.limits.oom_score_adj,
            memory_limit: self.launch.limits.memory,
            namespaces: &self.namespaces,
            pid_namespace: match &self.target_pids {
                Some(target) => Some(target.as_fd()),
                None => self.namespaces.get(CloneFlags::CLONE_NEWPID),
            },
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.status.started.is_some() && self.status.ended.is_none()
    }

    /// Creates its cgroup, if it is to have one, and sets its limits.
    pub(super) fn limit(&mut self, cgroups: Option<&Cgroup>) -> Result<(), String> {
        if self.launch.group.as_os_str().is_empty() {
            return Ok(());
        }
        let group = cgroups
            .ok_or("no cgroups are mounted")?
            .child(&self.launch.group);
        let group = self.group.insert(group);
        let created = group.create();
        created.map_err(|e| format!("create the cgroup {}: {e}", group.name().display()))?;
        let notices = group
            .limit(&(&self.launch.limits).into())
            .map_err(|e| e.to_string())?;
        self.status.notices.extend(notices);
        Ok(())
    }

    /// Reads from an output, logs the data and passes it to `on_output`. Closes the output at EOF.
    pub(super) fn read(
        &mut self,
        which: usize,
        now: u64,
        on_output: &mut dyn FnMut(Stream, &[u8]),
    ) {
        let Some(fd) = &self.outputs[which] else {
            return;
        };
        let stream = [Stream::Stdout, Stream::Stderr][which];
        let mut buffer = [0; 16 << 10];
        match unistd::read(fd, &mut buffer) {
            Ok(n) if n > 0 => {
                self.log.write(stream, now, &buffer[..n]);
                on_output(stream, &buffer[..n]);
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            // A PTY master returns EIO once its slave is closed
            Ok(_) | Err(_) => self.outputs[which] = None,
        }
    }

    /// Writes buffered input to the process, without blocking.
    pub(super) fn feed(&mut self) {
        while let Some(fd) = self
            .input
            .as_ref()
            .filter(|_| !self.waiting_input.is_empty())
        {
            match unistd::write(fd, &self.waiting_input) {
                Ok(n) => drop(self.waiting_input.drain(..n)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return,
                Err(_) => self.input = None,
            }
        }
        self.waiting_input.clear();
        if self.close_input {
            self.input = None;
        }
    }

    /// Returns the PIDs of all the container's processes, including those that left its session.
    fn members(&self) -> Vec<i32> {
        match &self.group {
            Some(group) => group.members(),
            None => marked_processes(&self.dir),
        }
    }

    /// Cleans up after the main process has exited: kills the other processes, drains the outputs
    /// and releases the resources. Returns `false` if it must be called again.
    pub(super) fn finalize(
        &mut self,
        launchers: &mut [Box<dyn Launcher>],
        now: u64,
        on_output: &mut dyn FnMut(Stream, &[u8]),
    ) -> bool {
        let left = self.members();
        if !left.is_empty() {
            if let Some(Err(e)) = self.group.as_ref().map(Cgroup::kill) {
                eprintln!("container {}: {e}", self.id);
            }
            kill_all(&left);
            return false;
        }
        for which in [0, 1] {
            // No writer remains, so the buffered output is complete
            while self.outputs[which].is_some() {
                let mut more = false;
                self.read(which, now, &mut |stream, bytes| {
                    more = true;
                    on_output(stream, bytes);
                });
                if !more {
                    self.outputs[which] = None;
                }
            }
        }
        let oom = self.group.as_ref().is_some_and(|g| g.oom_kills() > 0);
        if self.group.as_ref().is_some_and(|g| g.remove().is_err()) {
            return false;
        }
        self.log.finish(now);
        self.input = None;
        self.kill_at = None;
        let kind = self.launch.kind.clone();
        if let Some(launcher) = launchers.iter_mut().find(|l| l.kind() == kind) {
            launcher.clean(&self.context());
        }
        let (code, signal) = self.main_exit.unwrap_or((137, Some(9)));
        self.status.ended = Some(ExitRecord {
            at: now,
            code,
            signal,
            oom,
            ..ExitRecord::default()
        });
        true
    }

    /// Records a failed start as an exit with code 128.
    pub(super) fn record_start_failure(&mut self, now: u64, why: &str) {
        self.log.finish(now);
        self.outputs = [None, None];
        self.input = None;
        if let Some(group) = &self.group {
            let _ = group.remove();
        }
        self.status.ended = Some(ExitRecord {
            at: now,
            code: 128,
            reason: "StartError".into(),
            message: why.to_owned(),
            ..ExitRecord::default()
        });
    }
}

/// Reads a container's `launch.json`.
pub(super) fn read_launch(dir: &Path) -> std::io::Result<Launch> {
    let text = std::fs::read(dir.join("launch.json"))?;
    serde_json::from_slice(&text).map_err(|e| std::io::Error::new(ErrorKind::InvalidData, e))
}

/// Creates a process's pipes. Returns its three ends, and the shim's non-blocking ends for input
/// and output. Without `stdin`, the process reads from `/dev/null`.
pub(super) fn pipes(stdin: bool) -> std::io::Result<([OwnedFd; 3], Option<OwnedFd>, [OwnedFd; 2])> {
    let (stdin_inner, stdin_outer): (OwnedFd, _) = if stdin {
        let (inner, outer) = std::io::pipe()?;
        (inner.into(), Some(OwnedFd::from(outer)))
    } else {
        (std::fs::File::open("/dev/null")?.into(), None)
    };
    let (out, out_inner) = std::io::pipe()?;
    let (err, err_inner) = std::io::pipe()?;
    let ours: [OwnedFd; 2] = [out.into(), err.into()];
    for fd in ours.iter().chain(&stdin_outer) {
        os::set_nonblocking(fd)?;
    }
    Ok((
        [stdin_inner, out_inner.into(), err_inner.into()],
        stdin_outer,
        ours,
    ))
}
