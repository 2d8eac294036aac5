//! Commands in containers, and the sessions of exec, attach and port-forward.

use crate::{
    api,
    cache::Container,
    client::{cause, seconds},
    node::Node,
    spdy::{Ending, Tunnel},
};
use futures::StreamExt;
use luthier_runtime::{
    Error, ErrorKind, ExecOutput, MAX_EXEC_OUTPUT_BYTES, Output, Result, Session, StreamRequest,
};
use luthier_streams::Outcome;
use std::{sync::Arc, time::Duration};

/// The time that the daemon gets, beyond a command's limit, to start it and to report on it.
const EXEC_OVERHEAD: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between the end of a container's output and the report of its exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    pub(crate) async fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        self.running("exec in", id)?;
        let timeout_seconds = seconds(limit).max(1);
        let limit = Duration::from_secs(timeout_seconds.unsigned_abs());
        let request = api::ExecSync {
            id: id.to_owned(),
            command: command.to_vec(),
            timeout_seconds,
        };
        let call = self
            .client
            .runtime("ExecSync", id)
            .waiting(limit)
            .send::<api::ExecOutput>(request);
        let timed_out = Error::new(ErrorKind::Timeout, "exec in", id);
        match self.env.timeout(limit + EXEC_OVERHEAD, call).await {
            // CRI-O reports a timeout as output.
            Ok(Ok(output)) if output.code == -1 && output.stderr == b"command timed out" => {
                Err(timed_out)
            }
            Ok(Ok(api::ExecOutput {
                code,
                mut stdout,
                mut stderr,
            })) => {
                stdout.truncate(MAX_EXEC_OUTPUT_BYTES);
                stderr.truncate(MAX_EXEC_OUTPUT_BYTES);
                Ok(ExecOutput {
                    code,
                    stdout,
                    stderr,
                })
            }
            Ok(Err(mut error)) => {
                if matches!(error.kind, ErrorKind::Failed(_)) {
                    error.kind = exec_failure(cause(&error));
                    error.source = None;
                }
                Err(error)
            }
            // containerd waits for a killed command's children to close its output. A daemon that
            // hangs must not count against the command, or probes would restart every container.
            Err(_) => {
                self.client
                    .runtime("Version", "of the runtime")
                    .within(PING_TIMEOUT)
                    .send::<()>(())
                    .await?;
                Err(timed_out)
            }
        }
    }

    pub(crate) async fn open(self: &Arc<Self>, request: StreamRequest) -> Result<Session> {
        let (tunnel, id) = self.tunnel(&request).await?;
        let ((session, mut peer), node) = (Session::new(), self.clone());
        self.spawn("cri session", async move {
            let result = match tunnel.run(&mut peer).await {
                Ok(ending) => node
                    .result(&request, ending)
                    .await
                    .map_err(|kind| Error::new(kind, "stream from", id)),
                Err(e) => Err(Error::new(ErrorKind::Unavailable, "stream from", id).with_source(e)),
            };
            // The caller may have dropped the session.
            let _ = peer.output.send(Output::End(result)).await;
        });
        Ok(session)
    }

    async fn tunnel(&self, request: &StreamRequest) -> Result<(Tunnel, String)> {
        let (opened, id) = match request.clone() {
            StreamRequest::Exec {
                container,
                command,
                stdin,
                tty,
            } => {
                let id = container.0;
                self.running("exec in", &id)?;
                let request = api::Exec {
                    id: id.clone(),
                    command,
                    tty,
                    stdin,
                    stdout: true,
                    stderr: !tty,
                };
                let url: String = self.client.runtime("Exec", &id).send(request).await?;
                (Tunnel::command(&self.env, &url, stdin, tty).await, id)
            }
            StreamRequest::Attach { container, stdin } => {
                let id = container.0;
                let record = self.running("attach to", &id)?.record;
                let (stdin, tty) = (stdin && record.stdin, record.tty);
                let request = api::Attach {
                    id: id.clone(),
                    stdin,
                    tty,
                    stdout: true,
                    stderr: !tty,
                };
                let url: String = self.client.runtime("Attach", &id).send(request).await?;
                (Tunnel::command(&self.env, &url, stdin, tty).await, id)
            }
            StreamRequest::PortForward { sandbox, port } => {
                let id = sandbox.0;
                if !self.cache.is_alive(&id) {
                    return Err(Error::new(ErrorKind::NotFound, "forward to", id));
                }
                let url: String = self
                    .client
                    .runtime("PortForward", &id)
                    .send(id.clone())
                    .await?;
                (Tunnel::port(&self.env, &url, port).await, id)
            }
            other => {
                return Err(Error::new(
                    ErrorKind::Unsupported(format!("{other:?}")),
                    "open",
                    "a session",
                ));
            }
        };
        Ok((
            opened.map_err(|e| Error::failed("open a stream to", &id, e))?,
            id,
        ))
    }

    async fn result(
        &self,
        request: &StreamRequest,
        ending: Ending,
    ) -> std::result::Result<i32, ErrorKind> {
        let Ending {
            status,
            is_input_closed,
        } = ending;
        if matches!(request, StreamRequest::PortForward { .. }) {
            return if status.is_empty() {
                Ok(0)
            } else {
                Err(ErrorKind::Failed(String::from_utf8_lossy(&status).into()))
            };
        }
        match (Outcome::from_json(&status), request) {
            _ if status.is_empty() => Err(ErrorKind::Unavailable),
            (Outcome::Exited(0), StreamRequest::Attach { container, .. }) => {
                let exit = self.attached_exit(&container.0, is_input_closed);
                Ok(self
                    .env
                    .timeout(EXIT_TIMEOUT, exit)
                    .await
                    .unwrap_or(None)
                    .unwrap_or(0))
            }
            (Outcome::Exited(code), _) => Ok(code),
            (Outcome::Failed(text), _) => {
                let status: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
                Err(exec_failure(
                    status["message"].as_str().map_or(text, str::to_owned),
                ))
            }
        }
    }

    /// Waits for the exit code, which CRI's attach does not report, unless the caller has detached.
    async fn attached_exit(&self, id: &str, is_input_closed: bool) -> Option<i32> {
        let mut hints = self.cache.hints.subscribe();
        loop {
            hints.next().await?;
            let Container { status, record, .. } = self.cache.container(id)?;
            let code = status.state.exit().map(|exit| exit.code);
            if code.is_some() || is_input_closed && (record.tty || !record.stdin_once) {
                return code;
            }
        }
    }

    pub(crate) fn running(&self, op: &'static str, id: &str) -> Result<Container> {
        let kind = match self.cache.container(id) {
            Some(container) if container.status.state.is_running() => return Ok(container),
            Some(_) => ErrorKind::WrongState("the container is not running".into()),
            None => ErrorKind::NotFound,
        };
        Err(Error::new(kind, op, id))
    }
}

/// Classifies the text of runc, crun or the daemon, for which CRI has no codes.
fn exec_failure(message: String) -> ErrorKind {
    let has = |parts: &[&str]| parts.iter().any(|part| message.contains(part));
    if has(&["exec: \"", "executable file"]) {
        ErrorKind::CannotRun(message)
    } else if has(&[
        "CONTAINER_EXITED",
        "stopped container",
        "stopped state",
        "not running",
    ]) {
        ErrorKind::WrongState(message)
    } else {
        ErrorKind::Failed(message)
    }
}
