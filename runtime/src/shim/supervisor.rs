//! The shim's event loop, which polls the signals, sockets, pipes and deadlines of one pod.

use super::{
    Launcher, Namespaces,
    connection::{Connection, Role},
    container::Container,
    log::Stream,
    wire::{FrameKind, Reply, Statuses, VERSION},
};
use crate::{
    cgroup::Cgroup,
    marker::kill_all,
    os,
    procfs::{Stat, processes},
};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal, kill},
        signalfd::{SfdFlags, SignalFd},
        wait::{WaitPidFlag, waitpid},
    },
    unistd::Pid,
};
use std::{
    collections::BTreeMap,
    fs,
    os::{
        fd::AsFd,
        unix::{net::UnixListener, process::ExitStatusExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

/// The interval between checks that killed processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) dir: PathBuf,
    /// The root of the machine's cgroups.
    pub(super) cgroups: Option<Cgroup>,
    pub(super) launchers: Vec<Box<dyn Launcher>>,
    pub(super) containers: Vec<Container>,
    pub(super) connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    pub(super) generation: u64,
    /// The generation that is on disk.
    saved: u64,
    pub(super) stopping: bool,
    finished: bool,
    pub(super) namespaces: Arc<Namespaces>,
    /// Sysctls that are set before the first container starts.
    pub(super) pending_sysctls: Vec<(String, String)>,
}

/// The source of a poll event.
#[derive(Copy, Clone)]
enum Ready {
    Listener,
    Child,
    Output(usize, usize),
    Input(usize),
    Connection(u64, PollFlags),
}

/// Serves one pod until the shim shuts down.
pub(super) fn run(
    dir: &Path,
    listener: UnixListener,
    cgroups: Option<Cgroup>,
    launchers: Vec<Box<dyn Launcher>>,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    children.thread_block()?;
    let signals = SignalFd::with_flags(&children, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let mut s = Supervisor {
        dir: dir.to_owned(),
        cgroups,
        launchers,
        containers: Vec::new(),
        connections: BTreeMap::new(),
        next_connection: 0,
        generation: 1,
        saved: 0,
        stopping: false,
        finished: false,
        namespaces: Arc::default(),
        pending_sysctls: Vec::new(),
    };
    loop {
        let timeout = s.enforce_deadlines_and_finalize();
        s.save();
        s.notify_watchers();
        if s.stopping && s.is_empty() {
            return s.shut_down();
        }
        for ready in s.wait(&listener, &signals, timeout)? {
            match ready {
                Ready::Listener => {
                    while let Ok((stream, _)) = listener.accept() {
                        let connection = Connection::new(stream)?;
                        s.connections.insert(s.next_connection, connection);
                        s.next_connection += 1;
                    }
                }
                Ready::Child => while let Ok(Some(_)) = signals.read_signal() {},
                Ready::Output(container, which) => s.read_output(container, which),
                Ready::Input(container) => s.containers[container].feed(),
                Ready::Connection(id, flags) => s.serve(id, flags),
            }
        }
        s.reap();
    }
}

impl Supervisor {
    /// Polls for events, for at most `timeout`. Output events are ordered before requests, which
    /// may change the list of containers.
    fn wait(
        &self,
        listener: &UnixListener,
        signals: &SignalFd,
        timeout: Option<Duration>,
    ) -> std::io::Result<Vec<Ready>> {
        let mut sources = vec![Ready::Listener, Ready::Child];
        let mut fds = vec![
            PollFd::new(listener.as_fd(), PollFlags::POLLIN),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        for (i, c) in self.containers.iter().enumerate() {
            // Backpressure: the container's writes block while an attached client is behind
            let mut clients = self.connections.values();
            let is_paused = clients.any(|client| client.backlogged_container() == Some(&*c.id));
            for (which, fd) in c.outputs.iter().enumerate() {
                if let Some(fd) = fd.as_ref().filter(|_| !is_paused) {
                    sources.push(Ready::Output(i, which));
                    fds.push(PollFd::new(fd.as_fd(), PollFlags::POLLIN));
                }
            }
            if let Some(fd) = c.input.as_ref().filter(|_| !c.waiting_input.is_empty()) {
                sources.push(Ready::Input(i));
                fds.push(PollFd::new(fd.as_fd(), PollFlags::POLLOUT));
            }
        }
        for (id, c) in &self.connections {
            // Backpressure: stops reading from a client while the container's input is buffered
            let reading = match &c.role {
                Role::Attached { id, .. } => {
                    let container = self.containers.iter().find(|c| c.id == *id);
                    container.is_none_or(|c| c.waiting_input.is_empty())
                }
                _ => true,
            };
            sources.push(Ready::Connection(*id, PollFlags::empty()));
            fds.push(PollFd::new(c.fd(), c.interest(reading)));
        }
        let timeout = match timeout {
            // Rounded up, so that an imminent deadline does not cause a busy loop
            Some(d) => {
                PollTimeout::try_from(d + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(e) => return Err(e.into()),
        }
        let flags = fds
            .iter()
            .map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        Ok(sources
            .into_iter()
            .zip(flags)
            .filter(|(_, flags)| !flags.is_empty())
            .map(|(source, flags)| match source {
                Ready::Connection(id, _) => Ready::Connection(id, flags),
                other => other,
            })
            .collect())
    }

    /// Kills containers whose grace period has expired, finalizes those that have exited, and
    /// disconnects stalled clients. Returns the time until the next check, if one is needed.
    fn enforce_deadlines_and_finalize(&mut self) -> Option<Duration> {
        let (now, wall) = clocks();
        let mut timeout: Option<Duration> = None;
        let mut wake_within = |d: Duration| timeout = Some(timeout.map_or(d, |p| p.min(d)));
        for c in &mut self.containers {
            if !c.is_running() {
                continue;
            }
            if c.main_exit.is_some() {
                let connections = &mut self.connections;
                let id = c.id.clone();
                let mut on_output =
                    |stream, bytes: &[u8]| forward_to_attached(connections, &id, stream, bytes);
                if !c.finalize(&mut self.launchers, wall, &mut on_output) {
                    wake_within(POLL_INTERVAL);
                    continue;
                }
                self.generation += 1;
                let code = c.status.ended.as_ref().map_or(0, |e| e.code);
                for connection in self.connections.values_mut() {
                    if matches!(&connection.role, Role::Attached { id, .. } if *id == c.id) {
                        connection.reply(&Reply::Exited { code });
                        connection.finish();
                    }
                }
            } else if self.stopping || c.kill_at.is_some_and(|at| at <= now) {
                let _ = kill(Pid::from_raw(c.status.pid), Signal::SIGKILL);
                c.kill_at = None;
            } else if let Some(at) = c.kill_at {
                wake_within(at - now);
            }
        }
        for connection in self.connections.values_mut() {
            if let Some(left) = connection.enforce_stall_limit(now) {
                wake_within(left);
            }
        }
        let running = self.containers.iter().any(Container::is_running);
        if self.stopping && !running && !self.is_empty() {
            // The shim is a subreaper, so leftover processes have become its children
            kill_all(&children());
            wake_within(POLL_INTERVAL);
        }
        timeout
    }

    /// Returns whether no container is running and no child process remains.
    fn is_empty(&self) -> bool {
        !self.containers.iter().any(Container::is_running)
            && waitpid(None, Some(WaitPidFlag::WNOHANG)) == Err(Errno::ECHILD)
    }

    /// Persists the statuses. They must be on disk before an agent receives them, so that the next
    /// agent finds them even if the shim is killed.
    pub(super) fn save(&mut self) {
        if self.saved == self.generation {
            return;
        }
        let text = serde_json::to_vec(&self.statuses()).unwrap_or_default();
        // A full disk must not terminate the pod. The next call retries the write.
        match luthier_env::replace_file_unsynced(&self.dir.join("statuses.json"), &text) {
            Ok(()) => self.saved = self.generation,
            Err(e) => eprintln!("statuses.json: {e}"),
        }
    }

    /// Sends new statuses to watchers, and drops closed connections.
    fn notify_watchers(&mut self) {
        let statuses = self.statuses();
        let generation = self.generation;
        for connection in self.connections.values_mut() {
            if matches!(connection.role, Role::Watch(seen) if seen < generation)
                && connection.is_idle()
            {
                connection.role = Role::Watch(generation);
                connection.reply(&Reply::Done(statuses.clone()));
            }
        }
        self.connections.retain(|_, c| {
            let closed = c.is_closed();
            if let (true, Role::Exec(pid)) = (closed, &c.role) {
                // The exec process leads its own process group, so this kills its children too
                let _ = kill(Pid::from_raw(-pid), Signal::SIGKILL);
            }
            !closed
        });
    }

    pub(super) fn statuses(&self) -> Statuses {
        let all = self.containers.iter();
        Statuses {
            version: VERSION,
            generation: self.generation,
            containers: all.map(|c| (c.id.clone(), c.status.clone())).collect(),
            finished: self.finished,
        }
    }

    fn shut_down(mut self) -> std::io::Result<()> {
        self.finished = true;
        self.generation += 1;
        self.save();
        let done = Reply::Done(self.statuses());
        for (_, mut connection) in std::mem::take(&mut self.connections) {
            if connection.role == Role::Shutdown {
                connection.reply(&done);
            }
            connection.drain();
        }
        Ok(())
    }

    /// Reaps all exited children and records their exit codes.
    fn reap(&mut self) {
        while let Some((pid, status)) = os::reap_child() {
            let signal = status.signal();
            let code = status.code().unwrap_or(128 + signal.unwrap_or(0));
            // No process can start in a PID namespace whose init has died
            self.stopping |= self.namespaces.init() == Some(pid);
            let main = self
                .containers
                .iter_mut()
                .find(|c| c.status.pid == pid && c.is_running());
            if let Some(container) = main {
                container.main_exit = Some((code, signal));
            }
            for connection in self.connections.values_mut() {
                if connection.role == Role::Exec(pid) {
                    connection.role = Role::Requests;
                    connection.reply(&Reply::Exited { code });
                    connection.finish();
                }
            }
        }
    }

    fn read_output(&mut self, container: usize, which: usize) {
        let connections = &mut self.connections;
        let c = &mut self.containers[container];
        let id = c.id.clone();
        let mut on_output =
            |stream, bytes: &[u8]| forward_to_attached(connections, &id, stream, bytes);
        c.read(which, clocks().1, &mut on_output);
    }
}

/// Sends a container's output to all attached clients.
fn forward_to_attached(
    connections: &mut BTreeMap<u64, Connection>,
    container: &str,
    stream: Stream,
    bytes: &[u8],
) {
    let kind = match stream {
        Stream::Stdout => FrameKind::Stdout,
        Stream::Stderr => FrameKind::Stderr,
    };
    for connection in connections.values_mut() {
        if matches!(&connection.role, Role::Attached { id, .. } if id == container) {
            connection.data(kind, bytes);
        }
    }
}

/// Returns the PIDs of the shim's children.
fn children() -> Vec<i32> {
    let own = std::process::id();
    if let Ok(list) = fs::read_to_string(format!("/proc/self/task/{own}/children")) {
        return list.split(' ').filter_map(|pid| pid.parse().ok()).collect();
    }
    // Not every kernel has that file
    let is_child = |pid: &i32| Stat::read(*pid).is_ok_and(|s| s.parent() == u64::from(own));
    processes().filter(is_child).collect()
}

/// Returns the monotonic time, and the wall time in Unix nanoseconds.
#[expect(
    clippy::disallowed_methods,
    reason = "the shim is a separate process that is never simulated"
)]
pub(super) fn clocks() -> (Instant, u64) {
    let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    (Instant::now(), wall.unwrap_or_default().as_nanos() as u64)
}
