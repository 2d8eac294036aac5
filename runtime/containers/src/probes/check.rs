//! One test of a container, and its outcome.
//!
//! Sources: `pkg/kubelet/prober/prober.go` and `pkg/kubelet/lifecycle/handlers.go`.

use super::{
    CheckError, Origin, excerpt,
    grpc::grpc,
    http::{Get, Header, Purpose, http},
};
use crate::error::{self, Error};
use luthier_runtime::{Capabilities, ContainerId, ContainerRuntime, ErrorKind};
use std::time::Duration;

/// A test of a container: a command, a TCP connection, an HTTP request or a gRPC health call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    action: Action,
    /// Empty for the sandbox's address.
    host: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Command(Vec<String>),
    Connect(u16, Protocol),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Http(Get),
    Grpc { service: String },
}

/// The outcome of one run of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The check has passed.
    Success,
    /// The check has passed, with a note that is worth reporting.
    Warning(String),
    /// The check has failed for this reason.
    Failure(String),
    /// The check cannot run as it is written. It has no result.
    Invalid(String),
    /// The node cannot run the check at present. It has no result.
    Skipped,
}

impl Check {
    /// Returns a check that runs a program in the container, and passes if that exits with 0.
    pub fn command(words: impl IntoIterator<Item: Into<String>>) -> Self {
        Self::of(Action::Command(words.into_iter().map(Into::into).collect()))
    }

    /// Returns a check that passes if the port accepts a connection.
    pub fn tcp(port: u16) -> Self {
        Self::of(Action::Connect(port, Protocol::Tcp))
    }

    /// Returns a check that sends a GET, follows redirects to the same host, and passes with a
    /// status from 200 to 399.
    pub fn http(port: u16, path: &str) -> Self {
        Self::get(false, port, path)
    }

    /// Returns a check like [`http`](Self::http) over TLS. The certificate is not verified.
    pub fn https(port: u16, path: &str) -> Self {
        Self::get(true, port, path)
    }

    /// Returns a check that passes if `grpc.health.v1.Health` reports `service` as serving. The
    /// empty name stands for the whole server.
    pub fn grpc(port: u16, service: &str) -> Self {
        let service = service.to_owned();
        Self::of(Action::Connect(port, Protocol::Grpc { service }))
    }

    /// Sets the name or address that a network check connects to, in place of the sandbox's.
    #[must_use]
    pub fn with_host(mut self, host: impl Into<String>) -> Self {
        self.host = host.into();
        self
    }

    /// Adds a header to the request of an HTTP check. Other checks send none.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        if let Action::Connect(_, Protocol::Http(get)) = &mut self.action {
            get.headers.push(Header {
                name: name.into(),
                value: value.into(),
            });
        }
        self
    }

    /// Returns whether it runs a command, and so needs no [`Origin`].
    pub fn is_command(&self) -> bool {
        matches!(self.action, Action::Command(_))
    }

    /// Verifies that a runtime with these capabilities can run the check.
    ///
    /// # Errors
    /// [`Check`](crate::ErrorKind::Check) for port 0, an empty command, or a runtime without exec.
    pub fn validate(&self, capabilities: &Capabilities) -> error::Result<()> {
        let why = match &self.action {
            Action::Command(words) if words.is_empty() => "its command is empty",
            Action::Command(_) if !capabilities.exec => "the runtime cannot execute commands",
            Action::Connect(0, _) => "its port must be from 1 to 65535",
            Action::Command(_) | Action::Connect(..) => return Ok(()),
        };
        Err(Error::new(error::ErrorKind::Check, "the check", why))
    }

    /// Runs the check once on the container `id`. A network check without an `origin` is skipped,
    /// and so is a command that the runtime fails to deliver.
    pub async fn run(
        &self,
        runtime: &dyn ContainerRuntime,
        id: &ContainerId,
        origin: Option<&Origin<'_>>,
        timeout: Duration,
    ) -> Outcome {
        match &self.action {
            Action::Command(words) => run_command(runtime, id, words, timeout).await,
            Action::Connect(..) => self
                .connect(origin, Purpose::Probe, timeout)
                .await
                .unwrap_or_else(failure),
        }
    }

    /// Runs the check as a lifecycle hook, which has only to be delivered. Any HTTP status passes,
    /// and HTTPS falls back to HTTP with a warning. Any error of the runtime is a failure.
    pub async fn run_as_hook(
        &self,
        runtime: &dyn ContainerRuntime,
        id: &ContainerId,
        origin: Option<&Origin<'_>>,
        timeout: Duration,
    ) -> Outcome {
        let Action::Command(words) = &self.action else {
            return self
                .connect(origin, Purpose::Hook, timeout)
                .await
                .unwrap_or_else(failure);
        };
        match runtime.exec_sync(id, words, timeout).await {
            Ok(out) if out.code == 0 => Outcome::Success,
            Ok(out) => {
                let output = excerpt(&[out.stdout, out.stderr].concat());
                Outcome::Failure(format!("command exited with {}: {output}", out.code))
            }
            Err(e) => Outcome::Failure(e.to_string()),
        }
    }

    fn of(action: Action) -> Self {
        Self {
            action,
            host: String::new(),
        }
    }

    fn get(is_https: bool, port: u16, path: &str) -> Self {
        let get = Get {
            is_https,
            path: path.to_owned(),
            headers: Vec::new(),
        };
        Self::of(Action::Connect(port, Protocol::Http(get)))
    }

    async fn connect(
        &self,
        origin: Option<&Origin<'_>>,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Outcome, CheckError> {
        let (Some(origin), Action::Connect(port, protocol)) = (origin, &self.action) else {
            return Ok(Outcome::Skipped);
        };
        match protocol {
            Protocol::Tcp => {
                origin
                    .dial_within(&origin.host(&self.host), *port, timeout)
                    .await?;
            }
            Protocol::Grpc { service } => grpc(origin, service, &self.host, *port, timeout).await?,
            Protocol::Http(get) => {
                let response = http(origin, get, &self.host, *port, purpose, timeout).await?;
                if purpose == Purpose::Probe {
                    return Ok(Outcome::of_response(response.status, &response.body));
                }
                if let Some(address) = response.fallback {
                    return Ok(Outcome::Warning(format!(
                        "request to HTTPS lifecycle hook {address} got HTTP response, \
                         retry with HTTP succeeded"
                    )));
                }
            }
        }
        Ok(Outcome::Success)
    }
}

impl Outcome {
    /// Returns whether the check has passed, if it has a result.
    pub fn result(&self) -> Option<bool> {
        match self {
            Self::Success | Self::Warning(_) => Some(true),
            Self::Failure(_) => Some(false),
            Self::Invalid(_) | Self::Skipped => None,
        }
    }

    /// Judges an HTTP response (`DoHTTPProbe` in pkg/probe/http).
    fn of_response(status: u16, body: &[u8]) -> Self {
        match status {
            200..300 => Self::Success,
            300..400 => Self::Warning(format!(
                "Probe terminated redirects, Response body: {}",
                excerpt(body)
            )),
            _ => Self::Failure(format!("HTTP probe failed with statuscode: {status}")),
        }
    }
}

fn failure(error: CheckError) -> Outcome {
    Outcome::Failure(error.0)
}

async fn run_command(
    runtime: &dyn ContainerRuntime,
    id: &ContainerId,
    command: &[String],
    timeout: Duration,
) -> Outcome {
    match runtime.exec_sync(id, command, timeout).await {
        Ok(out) if out.code == 0 => Outcome::Success,
        Ok(out) => Outcome::Failure(excerpt(&[out.stdout, out.stderr].concat())),
        Err(e) if e.kind == ErrorKind::Timeout => Outcome::Failure(format!(
            "command timed out: {:?} timed out after {timeout:?}",
            command.join(" ")
        )),
        Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => Outcome::Failure(e.to_string()),
        Err(_) => Outcome::Skipped,
    }
}
