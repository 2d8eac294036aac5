use super::{
    LaunchContext, Launcher, Namespaces,
    log::{Log, Stream},
    wire::{Ended, Launch, Status},
};
use crate::{
    cgroup::Cgroup,
    marked::{kill_all, marked},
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

/// A container that was started.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) dir: PathBuf,
    pub(super) launch: Launch,
    pub(super) status: Status,
    pub(super) group: Option<Cgroup>,
    /// Standard output and error, or a terminal and nothing.
    pub(super) outputs: [Option<OwnedFd>; 2],
    pub(super) input: Option<OwnedFd>,
    /// Input that the program did not take yet.
    pub(super) waiting_input: Vec<u8>,
    /// Closes the input once the program took what waits.
    pub(super) close_input: bool,
    pub(super) log: Log,
    pub(super) kill_at: Option<Instant>,
    /// Its first process ended: exit code and signal.
    pub(super) died: Option<(i32, Option<i32>)>,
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
            died: None,
            namespaces: Arc::default(),
            target_pids: None,
        }
    }

    pub(super) fn place(&self) -> LaunchContext<'_> {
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
    pub(super) fn limit(&mut self) -> Result<(), String> {
        if self.launch.group.as_os_str().is_empty() {
            return Ok(());
        }
        let group = Cgroup::find(&self.launch.group).ok_or("no cgroups are mounted")?;
        let group = self.group.insert(group);
        let created = group.create();
        created.map_err(|e| format!("create the cgroup {}: {e}", group.name().display()))?;
        let notices = group.limit(&self.launch.limits)?;
        self.status.notices.extend(notices);
        Ok(())
    }

    /// Reads an output, logs it and hands it to `each`. At the end of the output it is closed.
    pub(super) fn read(&mut self, which: usize, now: u64, each: &mut dyn FnMut(Stream, &[u8])) {
        let Some(fd) = &self.outputs[which] else {
            return;
        };
        let stream = [Stream::Stdout, Stream::Stderr][which];
        let mut buffer = [0; 16 << 10];
        match unistd::read(fd, &mut buffer) {
            Ok(n) if n > 0 => {
                self.log.write(stream, now, &buffer[..n]);
                each(stream, &buffer[..n]);
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            // A terminal whose inner end is closed says EIO
            Ok(_) | Err(_) => self.outputs[which] = None,
        }
    }

    /// Gives the program what waits for it.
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

    /// All its processes, also those that left its session.
    fn members(&self) -> Vec<i32> {
        match &self.group {
            Some(group) => group.members(),
            None => marked(&self.dir),
        }
    }

    /// After its first process ended: kills the rest, and true once there is none and all is read and given back.
    pub(super) fn bury(
        &mut self,
        launchers: &mut [Box<dyn Launcher>],
        now: u64,
        each: &mut dyn FnMut(Stream, &[u8]),
    ) -> bool {
        let left = self.members();
        if !left.is_empty() {
            kill_all(&left);
            return false;
        }
        for which in [0, 1] {
            // Nobody writes any more: what is there is all there will be
            while self.outputs[which].is_some() {
                let mut more = false;
                self.read(which, now, &mut |stream, bytes| {
                    more = true;
                    each(stream, bytes);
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
            launcher.clean(&self.place());
        }
        let (code, signal) = self.died.unwrap_or((137, Some(9)));
        self.status.ended = Some(Ended {
            at: now,
            code,
            signal,
            oom,
            ..Ended::default()
        });
        true
    }

    /// Its start failed for this reason.
    pub(super) fn could_not_start(&mut self, now: u64, why: &str) {
        self.log.finish(now);
        self.outputs = [None, None];
        self.input = None;
        if let Some(group) = &self.group {
            let _ = group.remove();
        }
        self.status.ended = Some(Ended {
            at: now,
            code: 128,
            reason: "StartError".into(),
            message: why.to_owned(),
            ..Ended::default()
        });
    }
}

/// Reads a container's `launch.json`.
pub(super) fn read_launch(dir: &Path) -> std::io::Result<Launch> {
    let text = std::fs::read(dir.join("launch.json"))?;
    serde_json::from_slice(&text).map_err(|e| std::io::Error::new(ErrorKind::InvalidData, e))
}

/// Pipes for a program: its ends, and ours, which never wait. Without `stdin` the input is empty.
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
        os::never_wait(fd)?;
    }
    Ok((
        [stdin_inner, out_inner.into(), err_inner.into()],
        stdin_outer,
        ours,
    ))
}
