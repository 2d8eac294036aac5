//! The shim's request handlers.

use super::{
    Io, Launcher, Namespaces, StartedProcess,
    connection::{Connection, Role},
    container::{Container, pipes, read_launch},
    keyring,
    log::Log,
    namespaces::set_sysctls,
    supervisor::{Supervisor, clocks},
    wire::{FrameKind, Isolation, Launch, Reply, Request, Status, Statuses, VERSION},
};
use crate::{cgroup::Cgroup, os};
use nix::{poll::PollFlags, sched::CloneFlags};
use std::{fs::File, os::fd::OwnedFd, sync::Arc, time::Duration};

impl Supervisor {
    pub(super) fn serve(&mut self, id: u64, flags: PollFlags) {
        let Some(mut connection) = self.connections.remove(&id) else {
            return;
        };
        connection.flush();
        if flags.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
            connection.fill();
        }
        while let Some((kind, payload)) = connection.next() {
            match (kind, &connection.role) {
                (FrameKind::Message, Role::Requests) => {
                    match serde_json::from_slice::<Request>(&payload) {
                        Ok(request) => self.handle_request(&mut connection, request),
                        // A newer agent may send a request that this shim does not support
                        Err(e) => connection.reply(&Reply::Failed(format!(
                            "the shim of version {VERSION} cannot decode the request: {e}"
                        ))),
                    }
                }
                (_, Role::Attached { id, stdin }) => {
                    let container = self.containers.iter_mut().find(|c| c.id == *id);
                    if let Some(container) = container {
                        handle_input(container, *stdin, kind, &payload);
                    }
                }
                _ => {}
            }
        }
        if let (true, Role::Attached { id, stdin: true }) =
            (connection.is_closed(), &connection.role)
        {
            let container = self.containers.iter_mut().find(|c| c.id == *id);
            if let Some(container) = container {
                handle_input(container, true, FrameKind::Close, &[]);
            }
        }
        self.connections.insert(id, connection);
    }

    fn handle_request(&mut self, connection: &mut Connection, request: Request) {
        let reply = match request {
            Request::Watch => {
                connection.role = Role::Watch(0);
                return;
            }
            Request::Shutdown => {
                self.stopping = true;
                connection.role = Role::Shutdown;
                return;
            }
            Request::Isolate(isolation) => self.isolate(isolation),
            Request::NetworkNamespace => {
                let namespace = self.namespaces.get(CloneFlags::CLONE_NEWNET);
                match namespace.map(|fd| fd.try_clone_to_owned()) {
                    Some(Ok(fd)) => {
                        return connection.reply_with(&Reply::Done(Statuses::default()), &[fd]);
                    }
                    Some(Err(e)) => Reply::Failed(e.to_string()),
                    None => Reply::NotFound,
                }
            }
            Request::Start { id } => self.start(&id),
            Request::Stop {
                id,
                signal,
                grace_ms,
            } => self.stop(&id, signal, Duration::from_millis(grace_ms)),
            Request::Forget { id } => match self.containers.iter().position(|c| c.id == id) {
                Some(i) if self.containers[i].is_running() => {
                    Reply::WrongState("the container is still running".into())
                }
                found => {
                    if let Some(i) = found {
                        self.containers.remove(i);
                        self.generation += 1;
                    }
                    Reply::Done(self.statuses())
                }
            },
            Request::Exec {
                id,
                command,
                stdin,
                tty,
            } => return self.exec(connection, &id, &command, stdin, tty),
            Request::Attach { id, stdin } => {
                if let Err(reply) = self.running(&id) {
                    reply
                } else {
                    connection.role = Role::Attached { id, stdin };
                    Reply::Done(self.statuses())
                }
            }
            Request::ReopenLog { id } => match self.running(&id) {
                Err(reply) => reply,
                Ok(i) => match self.containers[i].log.reopen() {
                    Ok(()) => Reply::Done(self.statuses()),
                    Err(e) => Reply::Failed(e.to_string()),
                },
            },
        };
        self.save();
        connection.reply(&reply);
    }

    fn running(&self, id: &str) -> Result<usize, Reply> {
        let found = self.containers.iter().position(|c| c.id == id);
        match found.ok_or(Reply::NotFound)? {
            i if self.containers[i].is_running() && self.containers[i].main_exit.is_none() => Ok(i),
            _ => Err(Reply::WrongState("the container is not running".into())),
        }
    }

    fn isolate(&mut self, isolation: Isolation) -> Reply {
        if self.namespaces.are_created() || !self.containers.is_empty() {
            return Reply::WrongState("the pod's namespaces can no longer be changed".into());
        }
        // Otherwise host programs keep the node's host name and IPC, until a launcher joins
        let for_host_programs = isolation.network || !isolation.sysctls.is_empty();
        let created = Namespaces::create(&isolation).and_then(|namespaces| {
            if for_host_programs {
                namespaces.join()?;
            }
            Ok(namespaces)
        });
        match created {
            Ok(namespaces) => {
                self.namespaces = Arc::new(namespaces);
                self.pending_sysctls = isolation.interface_sysctls;
                Reply::Done(self.statuses())
            }
            Err(e) => Reply::Failed(format!("the pod's namespaces: {e}")),
        }
    }

    /// Completes the pod's namespaces, and gives a new container those that it joins.
    fn assign_namespaces(&mut self, new: &mut Container) -> Result<(), String> {
        new.namespaces = self.namespaces.clone();
        set_sysctls(&self.pending_sysctls).map_err(|e| e.to_string())?;
        self.pending_sysctls.clear();
        if let Some(id) = &new.launch.pid_target {
            let target = self.running(id);
            let target = target.map_err(|_| format!("the target container {id} is not running"))?;
            let pid = self.containers[target].status.pid;
            let namespace = File::open(format!("/proc/{pid}/ns/pid"))
                .map_err(|e| format!("PID namespace of the target container {id}: {e}"))?;
            new.target_pids = Some(namespace.into());
        }
        Ok(())
    }

    fn start(&mut self, id: &str) -> Reply {
        if self.containers.iter().any(|c| c.id == id) {
            return Reply::Done(self.statuses());
        }
        if self.stopping {
            return Reply::WrongState("the pod is being stopped".into());
        }
        let dir = self.dir.join("containers").join(id);
        let launch = match read_launch(&dir) {
            Ok(launch) => launch,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Reply::NotFound,
            Err(e) => return Reply::Failed(format!("launch.json: {e}")),
        };
        let mut new = Container::new(id, dir, launch);
        let started = self
            .assign_namespaces(&mut new)
            .and_then(|()| launch_container(&mut new, self.cgroups.as_ref(), &mut self.launchers));
        os::release_unused_memory();
        self.generation += 1;
        let wall = clocks().1;
        let reply = match started {
            Ok(started) => {
                new.status.pid = started.pid;
                new.status.started = Some(wall);
                new.status.notices.extend(started.notices);
                None
            }
            Err(why) => {
                new.record_start_failure(wall, &why);
                let kind = new.launch.kind.clone();
                if let Some(l) = self.launchers.iter_mut().find(|l| l.kind() == kind) {
                    l.clean(&new.context());
                }
                Some(Reply::CannotRun(why))
            }
        };
        self.containers.push(new);
        reply.unwrap_or_else(|| Reply::Done(self.statuses()))
    }

    fn stop(&mut self, id: &str, signal: i32, grace: Duration) -> Reply {
        let (now, wall) = clocks();
        match self.containers.iter_mut().find(|c| c.id == id) {
            None => {
                let mut unstarted = Container::new(id, self.dir.clone(), Launch::default());
                unstarted.status = Status::never_started(wall);
                self.containers.push(unstarted);
                self.generation += 1;
            }
            Some(c) if c.is_running() => {
                // A second stop can only shorten the grace period
                let first = c.kill_at.is_none();
                c.kill_at = Some(c.kill_at.map_or(now + grace, |at| at.min(now + grace)));
                if first && !grace.is_zero() && c.main_exit.is_none() {
                    let _ = os::send_signal(c.status.pid, signal);
                }
            }
            Some(_) => {}
        }
        Reply::Done(self.statuses())
    }

    fn exec(
        &mut self,
        connection: &mut Connection,
        id: &str,
        command: &[String],
        stdin: bool,
        tty: bool,
    ) {
        let container = match self.running(id) {
            Ok(i) => &self.containers[i],
            Err(reply) => return connection.reply(&reply),
        };
        let kind = &container.launch.kind;
        let Some(launcher) = self.launchers.iter_mut().find(|l| l.kind() == kind) else {
            return connection.reply(&Reply::Failed(format!("no launcher for {kind}")));
        };
        let context = container.context();
        let mut spawn = || -> Result<(i32, Vec<OwnedFd>), String> {
            keyring::renew().map_err(|e| e.to_string())?;
            if tty {
                let new = launcher.exec(&context, container.status.pid, command, Io::Terminal)?;
                let terminal = new.terminal.ok_or("the launcher returned no terminal")?;
                os::set_nonblocking(&terminal).map_err(|e| e.to_string())?;
                return Ok((new.pid, vec![terminal]));
            }
            let (inner, input, outputs) = pipes(stdin).map_err(|e| e.to_string())?;
            let pipes = Io::Pipes(inner);
            let new = launcher.exec(&context, container.status.pid, command, pipes)?;
            Ok((new.pid, outputs.into_iter().chain(input).collect()))
        };
        match spawn() {
            Ok((pid, fds)) => {
                connection.role = Role::Exec(pid);
                connection.reply_with(&Reply::Done(Statuses::default()), &fds);
            }
            Err(why) => connection.reply(&Reply::CannotRun(why)),
        }
    }
}

/// Opens the log, creates the cgroup and the pipes, and starts the main process.
fn launch_container(
    new: &mut Container,
    cgroups: Option<&Cgroup>,
    launchers: &mut [Box<dyn Launcher>],
) -> Result<StartedProcess, String> {
    let kind = new.launch.kind.clone();
    let launcher = launchers.iter_mut().find(|l| l.kind() == kind);
    let launcher = launcher.ok_or_else(|| format!("this shim cannot start {kind}"))?;
    let path = new.launch.log.clone();
    new.log = Log::open(path).map_err(|e| format!("log file {}: {e}", new.launch.log.display()))?;
    new.limit(cgroups)?;
    let text = |e: std::io::Error| e.to_string();
    keyring::renew().map_err(text)?;
    if new.launch.tty {
        let started = launcher.start(&new.context(), Io::Terminal)?;
        let terminal = started.terminal.as_ref();
        let terminal = terminal.ok_or("the launcher returned no terminal")?;
        os::set_nonblocking(terminal).map_err(text)?;
        new.input = if new.launch.stdin {
            Some(terminal.try_clone().map_err(text)?)
        } else {
            None
        };
        new.outputs[0] = Some(terminal.try_clone().map_err(text)?);
        return Ok(started);
    }
    let (inner, input, [out, err]) = pipes(new.launch.stdin).map_err(text)?;
    let started = launcher.start(&new.context(), Io::Pipes(inner))?;
    new.outputs = [Some(out), Some(err)];
    new.input = input;
    Ok(started)
}

/// Handles a frame that an attached client sent to a container.
fn handle_input(container: &mut Container, stdin: bool, kind: FrameKind, payload: &[u8]) {
    match kind {
        FrameKind::Input if stdin && container.input.is_some() => {
            container.waiting_input.extend_from_slice(payload);
            container.feed();
        }
        FrameKind::Close if stdin && container.launch.stdin_once && !container.launch.tty => {
            container.close_input = true;
            container.feed();
        }
        FrameKind::Resize => {
            if let (Some(terminal), [c0, c1, r0, r1]) = (&container.outputs[0], payload) {
                let size = (
                    u16::from_le_bytes([*c0, *c1]),
                    u16::from_le_bytes([*r0, *r1]),
                );
                let _ = os::set_window_size(terminal, size.0, size.1);
            }
        }
        _ => {}
    }
}
