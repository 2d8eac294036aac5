//! The shim's one loop: signals, sockets, pipes and deadlines of one pod.

use super::{
    Launcher, Namespaces,
    connection::{Connection, Role},
    container::Container,
    log::Stream,
    wire::{Kind, Reply, Statuses, VERSION},
};
use crate::{
    marked::kill_all,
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

/// How long to wait before looking again whether killed processes are gone.
const SOON: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) dir: PathBuf,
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

/// Whose descriptor is ready.
#[derive(Copy, Clone)]
enum Ready {
    Listener,
    Child,
    Output(usize, usize),
    Input(usize),
    Connection(u64, PollFlags),
}

/// Serves one pod until it is told to shut down.
pub(super) fn run(
    dir: &Path,
    listener: UnixListener,
    launchers: Vec<Box<dyn Launcher>>,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    children.thread_block()?;
    let signals = SignalFd::with_flags(&children, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let mut s = Supervisor {
        dir: dir.to_owned(),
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
        let pause = s.look_after();
        s.save();
        s.tell();
        if s.stopping && s.is_empty() {
            return s.end();
        }
        for ready in s.wait(&listener, &signals, pause)? {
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
    /// Waits until something is ready, at most for `pause`. Outputs come before requests, which may change the list.
    fn wait(
        &self,
        listener: &UnixListener,
        signals: &SignalFd,
        pause: Option<Duration>,
    ) -> std::io::Result<Vec<Ready>> {
        let mut who = vec![Ready::Listener, Ready::Child];
        let mut fds = vec![
            PollFd::new(listener.as_fd(), PollFlags::POLLIN),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        for (i, c) in self.containers.iter().enumerate() {
            for (which, fd) in c.outputs.iter().enumerate() {
                if let Some(fd) = fd {
                    who.push(Ready::Output(i, which));
                    fds.push(PollFd::new(fd.as_fd(), PollFlags::POLLIN));
                }
            }
            if let Some(fd) = c.input.as_ref().filter(|_| !c.waiting_input.is_empty()) {
                who.push(Ready::Input(i));
                fds.push(PollFd::new(fd.as_fd(), PollFlags::POLLOUT));
            }
        }
        for (id, c) in &self.connections {
            // Whoever types faster than the program reads has to wait
            let reading = match &c.role {
                Role::Attached { id, .. } => {
                    let container = self.containers.iter().find(|c| c.id == *id);
                    container.is_none_or(|c| c.waiting_input.is_empty())
                }
                _ => true,
            };
            who.push(Ready::Connection(*id, PollFlags::empty()));
            fds.push(PollFd::new(c.fd(), c.interest(reading)));
        }
        let pause = match pause {
            // Rounded up: a deadline that is nearly there must not spin
            Some(d) => {
                PollTimeout::try_from(d + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };
        match poll(&mut fds, pause) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(e) => return Err(e.into()),
        }
        let flags = fds
            .iter()
            .map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        Ok(who
            .into_iter()
            .zip(flags)
            .filter(|(_, flags)| !flags.is_empty())
            .map(|(who, flags)| match who {
                Ready::Connection(id, _) => Ready::Connection(id, flags),
                other => other,
            })
            .collect())
    }

    /// Kills whose time has come and buries who died. Answers when to look again.
    fn look_after(&mut self) -> Option<Duration> {
        let (now, wall) = clocks();
        let mut pause: Option<Duration> = None;
        let mut sooner = |d: Duration| pause = Some(pause.map_or(d, |p| p.min(d)));
        for c in &mut self.containers {
            if !c.is_running() {
                continue;
            }
            if c.died.is_some() {
                let connections = &mut self.connections;
                let id = c.id.clone();
                let mut each = |stream, bytes: &[u8]| pass_on(connections, &id, stream, bytes);
                if !c.bury(&mut self.launchers, wall, &mut each) {
                    sooner(SOON);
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
                sooner(at - now);
            }
        }
        let running = self.containers.iter().any(Container::is_running);
        if self.stopping && !running && !self.is_empty() {
            // What containers left behind became our children
            kill_all(&children());
            sooner(SOON);
        }
        pause
    }

    /// Nothing runs any more, and no process is left.
    fn is_empty(&self) -> bool {
        !self.containers.iter().any(Container::is_running)
            && waitpid(None, Some(WaitPidFlag::WNOHANG)) == Err(Errno::ECHILD)
    }

    /// Writes the statuses down. Invariant: no agent gets statuses that are not on disk: if this process is killed, the next
    /// agent must know them too.
    pub(super) fn save(&mut self) {
        if self.saved == self.generation {
            return;
        }
        let (file, new) = (
            self.dir.join("statuses.json"),
            self.dir.join("statuses.new"),
        );
        let text = serde_json::to_vec(&self.statuses()).unwrap_or_default();
        // A full disk must not end the pod. It is tried again with the next change.
        match fs::write(&new, text).and_then(|()| fs::rename(new, file)) {
            Ok(()) => self.saved = self.generation,
            Err(e) => eprintln!("statuses.json: {e}"),
        }
    }

    /// Tells those who watch what they do not know yet, and lets go of who left.
    fn tell(&mut self) {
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
            let over = c.is_over();
            if let (true, Role::Exec(pid)) = (over, &c.role) {
                // It leads a session of its own, so this is it and what it started
                let _ = kill(Pid::from_raw(-pid), Signal::SIGKILL);
            }
            !over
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

    fn end(mut self) -> std::io::Result<()> {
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

    /// Takes in all children that ended.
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
                container.died = Some((code, signal));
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
        let mut each = |stream, bytes: &[u8]| pass_on(connections, &id, stream, bytes);
        c.read(which, clocks().1, &mut each);
    }
}

/// Gives output to all who are attached.
fn pass_on(
    connections: &mut BTreeMap<u64, Connection>,
    container: &str,
    stream: Stream,
    bytes: &[u8],
) {
    let kind = match stream {
        Stream::Stdout => Kind::Stdout,
        Stream::Stderr => Kind::Stderr,
    };
    for connection in connections.values_mut() {
        if matches!(&connection.role, Role::Attached { id, .. } if id == container) {
            connection.data(kind, bytes);
        }
    }
}

/// Our own children.
fn children() -> Vec<i32> {
    let own = std::process::id();
    if let Ok(list) = fs::read_to_string(format!("/proc/self/task/{own}/children")) {
        return list.split(' ').filter_map(|pid| pid.parse().ok()).collect();
    }
    // Not every kernel has that file
    let is_child = |pid: &i32| Stat::read(*pid).is_ok_and(|s| s.parent() == u64::from(own));
    processes().filter(is_child).collect()
}

/// Monotonic time, and wall time in nanoseconds since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "a process of its own, which no simulation runs"
)]
pub(super) fn clocks() -> (Instant, u64) {
    let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    (Instant::now(), wall.unwrap_or_default().as_nanos() as u64)
}
