//! The requests that [`Containers`] serves as streams, and the client's side of them.

use super::{ContainerSpec, Containers, DriverError, exec};
use crate::fleet::{
    client::Client,
    error::Result,
    stream::Stream,
    work::{Spec, Work},
};
use luthier_containers::logs::{LogOptions, OutputStream};
use luthier_env::{Env, WallTime};
use luthier_runtime::{Session, StreamRequest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::io::StreamReader;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Logs(Selection),
    Exec { command: Vec<String> },
}

/// The form of [`LogOptions`] in a request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Selection {
    follow: bool,
    tail: Option<u64>,
    /// Nanoseconds since 1970.
    since: Option<u64>,
    timestamps: bool,
    limit: Option<u64>,
    stream: Option<Channel>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Channel {
    Stdout,
    Stderr,
}

impl<W: Spec + ContainerSpec> Client<W> {
    /// Returns the output of the latest run of the work `name`, also after its exit. A stream that
    /// follows it ends with the run.
    ///
    /// # Errors
    /// As [`open`](Self::open). The driver refuses without [`Containers::with_logs`], before the
    /// container exists, and once the log was [removed](super::LogSettings::with_max_ended_runs).
    pub async fn logs(&self, name: &str, options: LogOptions) -> Result<Stream> {
        self.open(name, json!(Request::Logs(options.into()))).await
    }

    /// Runs `command`, an executable and its arguments, in the container of the work `name`.
    ///
    /// Its stdin stays open until the session's input is closed or dropped. The output ends with the
    /// exit code, or with an error if the stream breaks. Dropping the output ends the command.
    ///
    /// # Errors
    /// As [`open`](Self::open). The driver refuses without [`Containers::with_exec`], and unless the
    /// container is running.
    pub async fn exec(&self, name: &str, command: &[String]) -> Result<Session> {
        let request = Request::Exec {
            command: command.to_vec(),
        };
        let stream = self.open(name, json!(request)).await?;
        Ok(self.exec_session(name, stream))
    }

    /// [Runs](Self::exec) `command` in the run that `seen` shows, and in no later one.
    ///
    /// # Errors
    /// Those of `exec` and of [`open_run`](Self::open_run).
    pub async fn exec_in_run(&self, seen: &Work<W>, command: &[String]) -> Result<Session> {
        let request = Request::Exec {
            command: command.to_vec(),
        };
        let stream = self.open_run(seen, json!(request)).await?;
        Ok(self.exec_session(&seen.name, stream))
    }

    fn exec_session(&self, name: &str, stream: Stream) -> Session {
        let (session, peer) = Session::new();
        self.env()
            .spawn("exec", exec::attend(name.to_owned(), stream, peer))
            .detach();
        session
    }
}

impl Containers {
    /// Lets clients [run commands](Client::exec) in the containers, each served by a task of `env`.
    #[must_use]
    pub fn with_exec(mut self, env: &Env) -> Self {
        self.exec = Some(env.clone());
        self
    }

    pub(super) async fn open_stream(
        &self,
        id: &str,
        request: Value,
    ) -> Result<Stream, DriverError> {
        let request = serde_json::from_value(request);
        match request
            .map_err(|e| format!("expected a request of Client::logs or Client::exec: {e}"))?
        {
            Request::Logs(selection) => {
                let text = StreamReader::new(self.read_log(id, selection.into()).await?);
                Ok(Stream::new(tokio::io::join(text, tokio::io::sink())))
            }
            Request::Exec { command } => self.open_exec(id, command).await,
        }
    }

    async fn open_exec(&self, id: &str, command: Vec<String>) -> Result<Stream, DriverError> {
        let env = self
            .exec
            .as_ref()
            .ok_or("the driver runs no commands; call Containers::with_exec")?;
        if command.is_empty() {
            return Err("the command is empty".into());
        }
        let pod = self.runtime.view(id).await?;
        let running = pod.containers.iter().find(|c| c.state.is_running());
        let container = running.ok_or_else(|| format!("the container of {id} is not running"))?;

        let request = StreamRequest::Exec {
            container: container.id.clone(),
            command,
            stdin: true,
            tty: false,
        };
        Ok(exec::serve(env, self.runtime.open(request).await?))
    }
}

impl From<LogOptions> for Selection {
    fn from(options: LogOptions) -> Self {
        Self {
            follow: options.follow,
            tail: options.tail,
            since: options.since.map(|time| time.0),
            timestamps: options.timestamps,
            limit: options.limit,
            stream: options.stream.map(|stream| match stream {
                OutputStream::Stdout => Channel::Stdout,
                OutputStream::Stderr => Channel::Stderr,
            }),
        }
    }
}

impl From<Selection> for LogOptions {
    fn from(selection: Selection) -> Self {
        Self::default()
            .with_follow(selection.follow)
            .with_tail(selection.tail)
            .with_since(selection.since.map(WallTime))
            .with_timestamps(selection.timestamps)
            .with_limit(selection.limit)
            .with_stream(selection.stream.map(|channel| match channel {
                Channel::Stdout => OutputStream::Stdout,
                Channel::Stderr => OutputStream::Stderr,
            }))
    }
}
