//! Exec, attach, port-forward, and connections from inside a pod.

use crate::{
    client::{POLL_INTERVAL, REQUEST_TIMEOUT, if_found, unavailable},
    engine::Engine,
    hijack::{self, Reader},
    state::Entry,
};
use bollard::{
    models::{ExecConfig, ExecInspectResponse},
    query_parameters::{ResizeContainerTTYOptions, ResizeExecOptions},
};
use futures::future::pending;
use luthier_env::{error_chain, select};
use luthier_runtime::{
    Command, Error, ErrorKind, ExecOutput, MAX_EXEC_OUTPUT_BYTES, Output, Result, SandboxNetwork,
    Session,
};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use std::{
    convert::Infallible,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc::{Receiver, Sender},
};

/// An improbable key sequence. Docker's default would hold back Ctrl-P, and cannot be disabled.
const DETACH_KEYS: &str = "ctrl-@,ctrl-_,ctrl-@,ctrl-_,ctrl-@,ctrl-_,ctrl-@,ctrl-_";
/// The silence after a container's exit that ends a session. Docker never closes a connection that
/// was attached just too late.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_START_ERROR_BYTES: usize = 4096;

/// The other end of a session.
#[derive(Debug)]
enum Peer {
    Exec(String),
    Attach,
    Port,
}

/// A session's connection to a container or a sandbox.
#[derive(Debug)]
struct Relay {
    engine: Arc<Engine>,
    entry: Arc<Entry>,
    peer: Peer,
    tty: bool,
}

impl Engine {
    /// Registers a command with the daemon, and returns the ID of the exec.
    pub(crate) async fn create_exec(
        &self,
        id: &str,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    ) -> Result<String> {
        const OP: &str = "exec in";
        self.running(OP, id)?;
        let config = ExecConfig {
            cmd: Some(command),
            attach_stdin: Some(stdin),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(tty),
            detach_keys: Some(DETACH_KEYS.into()),
            ..Default::default()
        };
        let request = self.client.api.create_exec(id, config);
        Ok(self.client.call(OP, id, request).await?.id)
    }

    pub(crate) async fn start_exec(
        self: &Arc<Self>,
        id: &str,
        exec: String,
        tty: bool,
    ) -> Result<Session> {
        const OP: &str = "exec in";
        let engine = self.clone();
        let entry = self.running(OP, id)?;
        // On a task, so that the process has a relay to kill it even if this call is dropped
        let started = self.spawn("docker exec", async move {
            let (target, body) = (format!("/exec/{exec}/start"), format!(r#"{{"Tty":{tty}}}"#));
            let request = hijack::post(&engine.client, &target, &body, tty);
            let (read, write) = engine.client.call(OP, &entry.id, request).await?;
            Ok(engine
                .relay(entry, Peer::Exec(exec), tty)
                .spawn(read, write))
        });
        started.await.map_err(|e| Error::failed(OP, id, e))?
    }

    /// Runs a command to its end. Dropping the future kills it.
    pub(crate) async fn run_exec(self: &Arc<Self>, id: &str, exec: String) -> Result<ExecOutput> {
        let mut session = self.start_exec(id, exec, false).await?;
        let mut all = ExecOutput::default();
        while let Some(output) = session.output.next().await {
            match output {
                Output::Stdout(data) => extend(&mut all.stdout, &data, MAX_EXEC_OUTPUT_BYTES),
                Output::Stderr(data) => extend(&mut all.stderr, &data, MAX_EXEC_OUTPUT_BYTES),
                Output::End(code) => return Ok(ExecOutput { code: code?, ..all }),
                _ => {}
            }
        }
        Err(unavailable("exec in", id, "the session was interrupted"))
    }

    pub(crate) async fn attach(self: &Arc<Self>, id: &str, stdin: bool) -> Result<Session> {
        const OP: &str = "attach to";
        let entry = self.running(OP, id)?;
        let tty = entry.container().is_some_and(|c| c.tty);
        let streams = format!("stream=1&stdout=1&stderr=1&stdin={stdin}");
        let target = format!("/containers/{id}/attach?{streams}&detachKeys={DETACH_KEYS}");
        let request = hijack::post(&self.client, &target, "", tty);
        let (read, write) = self.client.call(OP, id, request).await?;
        Ok(self.relay(entry, Peer::Attach, tty).spawn(read, write))
    }

    pub(crate) async fn forward(self: &Arc<Self>, id: &str, port: u16) -> Result<Session> {
        let entry = self.find("forward a port of", id)?;
        let stream = match self.dial(id, (Ipv4Addr::LOCALHOST, port).into()).await {
            Ok(stream) => stream,
            Err(e) => self
                .dial(id, (Ipv6Addr::LOCALHOST, port).into())
                .await
                .or(Err(e))?,
        };
        let (read, write) = stream.into_split();
        Ok(self
            .relay(entry, Peer::Port, false)
            .spawn(Reader::raw(read), write))
    }

    /// Connects from a sandbox's network namespace. It works without the daemon.
    pub(crate) async fn dial(self: &Arc<Self>, id: &str, address: SocketAddr) -> Result<TcpStream> {
        const OP: &str = "connect to";
        let sandbox = self
            .get(id)
            .filter(|e| e.sandbox().is_some() && e.is_running());
        let sandbox = sandbox.ok_or_else(|| Error::new(ErrorKind::NotFound, "dial from", id))?;
        let subject = address.to_string();
        let stream = match sandbox.network() {
            SandboxNetwork::AttachTo(namespace) => {
                let socket = move |_: &Self| luthier_runtime::socket_in(&namespace, address);
                self.blocking(OP, &subject, socket)
                    .await?
                    .connect(address)
                    .await
            }
            _ => TcpStream::connect(address).await,
        };
        stream.map_err(|e| Error::failed(OP, subject, e))
    }

    fn running(&self, op: &'static str, id: &str) -> Result<Arc<Entry>> {
        let stopped = || ErrorKind::WrongState("the container is not running".into());
        let entry = Some(self.find(op, id)?).filter(|entry| entry.is_running());
        entry.ok_or_else(|| Error::new(stopped(), op, id))
    }

    fn relay(self: &Arc<Self>, entry: Arc<Entry>, peer: Peer, tty: bool) -> Relay {
        Relay {
            engine: self.clone(),
            entry,
            peer,
            tty,
        }
    }
}

impl Relay {
    fn spawn(
        self,
        read: Reader<impl AsyncRead + Unpin + Send + 'static>,
        write: impl AsyncWrite + Unpin + Send + 'static,
    ) -> Session {
        let ((session, caller), engine) = (Session::new(), self.engine.clone());
        let task = engine.spawn("docker session", async move {
            let end = select! {
                () = caller.output.closed() => None,
                end = self.drain(read, &caller.output) => Some(end),
                never = self.feed(caller.input, write) => match never {},
            };
            if let Some(end) = end {
                // The caller may have left
                let _ = caller.output.send(Output::End(end)).await;
            } else if let Err(e) = self.kill_exec().await {
                tracing::warn!("cannot kill an abandoned command: {}", error_chain(&e));
            }
            Ok(())
        });
        task.detach();
        session
    }

    /// Passes on the caller's input.
    async fn feed(
        &self,
        mut from: Receiver<Command>,
        mut to: impl AsyncWrite + Unpin,
    ) -> Infallible {
        // Where Docker keeps stdin open, it takes a half-close as the end of the whole session
        let closes = match self.peer {
            Peer::Attach => !self.tty && self.entry.container().is_some_and(|c| c.stdin_once),
            _ => !self.tty,
        };
        // A write fails if the process no longer reads. Its output and exit code still count
        while let Some(command) = from.recv().await {
            match command {
                Command::Data(data) => drop(to.write_all(&data).await),
                Command::Resize { columns, rows } if self.tty => self.resize(columns, rows).await,
                Command::Close if closes => break,
                _ => {}
            }
        }
        drop(from);
        if closes {
            let _ = to.shutdown().await;
        }
        pending().await
    }

    async fn resize(&self, columns: u16, rows: u16) {
        let api = &self.engine.client.api;
        let id = &self.entry.id;
        let (w, h) = (columns.into(), rows.into());
        let request = async {
            match &self.peer {
                Peer::Exec(exec) => api.resize_exec(exec, ResizeExecOptions { h, w }).await,
                _ => {
                    api.resize_container_tty(id, ResizeContainerTTYOptions { h, w })
                        .await
                }
            }
        };
        if let Err(e) = self
            .engine
            .client
            .call("resize the terminal of", id, request)
            .await
        {
            tracing::debug!("{}", error_chain(&e));
        }
    }

    /// Passes on the output, and returns the exit code.
    async fn drain(
        &self,
        mut from: Reader<impl AsyncRead + Unpin>,
        to: &Sender<Output>,
    ) -> Result<i32> {
        let mut beginning = Vec::new();
        loop {
            let silence = async {
                self.entry.exited.cancelled().await;
                self.engine.env.sleep(DRAIN_TIMEOUT).await;
            };
            let next = select! {
                next = from.next() => next,
                () = silence => break,
            };
            let output = match next {
                Ok(Some(output)) => output,
                Ok(None) => break,
                // The daemon closed the connection with input unread
                Err(e)
                    if e.kind() == io::ErrorKind::ConnectionReset
                        && !matches!(self.peer, Peer::Port) =>
                {
                    break;
                }
                Err(e) => return Err(Error::failed("read from", &self.entry.id, e)),
            };
            if let Output::Stdout(data) = &output {
                extend(&mut beginning, data, MAX_START_ERROR_BYTES);
            }
            if to.send(output).await.is_err() {
                // The task notices that the caller has left
                return pending().await;
            }
        }
        match &self.peer {
            Peer::Port => Ok(0),
            Peer::Attach => self.container_code().await,
            Peer::Exec(exec) => self.exec_code(exec, &beginning).await,
        }
    }

    async fn container_code(&self) -> Result<i32> {
        let exited = self
            .engine
            .env
            .timeout(DRAIN_TIMEOUT, self.entry.exited.cancelled());
        if exited.await.is_err() {
            self.engine.refresh(&self.entry).await?;
        }
        let code = self.entry.progress().state().exit().map(|exit| exit.code);
        code.ok_or_else(|| unavailable("attach to", &self.entry.id, "Docker closed the connection"))
    }

    async fn exec_code(&self, exec: &str, stdout: &[u8]) -> Result<i32> {
        let ended = self.exec_when(exec, |e| e.exit_code.is_some()).await?;
        if ended.pid.unwrap_or(0) == 0 {
            // Docker prints the reason in place of the program's output
            let why = String::from_utf8_lossy(stdout).trim().to_owned();
            return Err(Error::new(
                ErrorKind::CannotRun(why),
                "exec in",
                &self.entry.id,
            ));
        }
        Ok(ended.exit_code.unwrap_or(0) as i32)
    }

    /// Kills the process group of an exec, for which Docker has no request.
    async fn kill_exec(&self) -> Result<()> {
        let Peer::Exec(exec) = &self.peer else {
            return Ok(());
        };
        let has_started = |e: &ExecInspectResponse| e.pid > Some(0) || e.exit_code.is_some();
        let state = if_found(self.exec_when(exec, has_started).await)?;
        let Some(pid) = state.filter(|e| e.exit_code.is_none()).and_then(|e| e.pid) else {
            return Ok(());
        };
        let (cgroup, pid) = (self.engine.cgroup(&self.entry), pid as i32);
        let kill = move |_: &Engine| {
            if cgroup.members().contains(&pid) {
                // It may have exited since
                let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
            }
            Ok(())
        };
        self.engine.blocking("kill", exec, kill).await
    }

    async fn exec_when(
        &self,
        exec: &str,
        is: fn(&ExecInspectResponse) -> bool,
    ) -> Result<ExecInspectResponse> {
        const OP: &str = "inspect a command in";
        let Engine { client, env, .. } = &*self.engine;
        let deadline = env.now() + REQUEST_TIMEOUT;
        while env.now() < deadline {
            let state = client
                .call(OP, &self.entry.id, client.api.inspect_exec(exec))
                .await?;
            if is(&state) {
                return Ok(state);
            }
            env.sleep(POLL_INTERVAL).await;
        }
        Err(unavailable(OP, &self.entry.id, "Docker reports no result"))
    }
}

/// Appends as much of `data` as fits within `limit` bytes.
fn extend(kept: &mut Vec<u8>, data: &[u8], limit: usize) {
    kept.extend_from_slice(&data[..data.len().min(limit - kept.len())]);
}
