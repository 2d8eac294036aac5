//! The requests that [`Containers`] serves as streams, and the client's side of them.

use super::{Containers, DriverError, exec};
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

/// The request for a stream that [`Containers`] serves. A driver that serves it too gets the
/// commands `logs` and `exec` of a `Program`, and the output on its status page.
///
/// Its JSON is `{"logs": {"follow": true, "tail": 10}}` or `{"exec": {"command": ["ls"]}}`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RunRequest {
    /// The run's output, as text.
    Logs(LogOptions),
    /// A command in the run. The stream is that of [`Stream::from_session`].
    Exec(Vec<String>),
}

impl RunRequest {
    /// Decodes the request of [`Driver::open`](crate::fleet::Driver::open).
    ///
    /// # Errors
    /// Fails if it has another form.
    pub fn parse(request: Value) -> Result<Self, DriverError> {
        match serde_json::from_value(request) {
            Ok(Request::Logs(selection)) => Ok(Self::Logs(selection.into())),
            Ok(Request::Exec { command }) => Ok(Self::Exec(command)),
            Err(cause) => {
                Err(format!("expected a request of Client::logs or Client::exec: {cause}").into())
            }
        }
    }
}

impl From<RunRequest> for Value {
    fn from(request: RunRequest) -> Self {
        json!(match request {
            RunRequest::Logs(options) => Request::Logs(options.into()),
            RunRequest::Exec(command) => Request::Exec { command },
        })
    }
}

impl Stream {
    /// Returns a driver's stream for [`RunRequest::Exec`]. Dropping it ends the command.
    ///
    /// The client's bytes are the command's stdin. The driver's are records: a length as four
    /// big-endian bytes, and then that many bytes, of which the first is a tag. The tag 1 precedes
    /// stdout, 2 stderr, and 3 the exit code as four big-endian bytes.
    pub fn from_session(env: &Env, session: Session) -> Self {
        exec::serve(env, session)
    }

    /// Returns the session of a client's stream for [`RunRequest::Exec`]. Errors name the work `name`.
    pub fn into_session(self, env: &Env, name: &str) -> Session {
        let (session, peer) = Session::new();
        env.spawn("exec", exec::attend(name.to_owned(), self, peer))
            .detach();
        session
    }
}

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

impl<W: Spec> Client<W> {
    /// Returns the output of the latest run of the work `name`, also after its exit. A stream that
    /// follows it ends with the run.
    ///
    /// # Errors
    /// As [`open`](Self::open). The driver must serve a [`RunRequest`]. That for containers refuses
    /// without [`Containers::with_logs`], before the
    /// container exists, and once the log was [removed](super::LogSettings::with_max_ended_runs).
    pub async fn logs(&self, name: &str, options: LogOptions) -> Result<Stream> {
        self.open(name, RunRequest::Logs(options).into()).await
    }

    /// Runs `command`, an executable and its arguments, in the run of the work `name`.
    ///
    /// Its stdin stays open until the session's input is closed or dropped. The output ends with the
    /// exit code, or with an error if the stream breaks. Dropping the output ends the command.
    ///
    /// # Errors
    /// As [`open`](Self::open). The driver must serve a [`RunRequest`]. That for containers refuses
    /// without [`Containers::with_exec`], and unless the
    /// container is running.
    pub async fn exec(&self, name: &str, command: &[String]) -> Result<Session> {
        let request = RunRequest::Exec(command.to_vec());
        let stream = self.open(name, request.into()).await?;
        Ok(stream.into_session(self.env(), name))
    }

    /// [Runs](Self::exec) `command` in the run that `seen` shows, and in no later one.
    ///
    /// # Errors
    /// Those of `exec` and of [`open_run`](Self::open_run).
    pub async fn exec_in_run(&self, seen: &Work<W>, command: &[String]) -> Result<Session> {
        let request = RunRequest::Exec(command.to_vec());
        let stream = self.open_run(seen, request.into()).await?;
        Ok(stream.into_session(self.env(), &seen.name))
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
        match RunRequest::parse(request)? {
            RunRequest::Logs(options) => {
                let text = StreamReader::new(self.read_log(id, options).await?);
                Ok(Stream::new(tokio::io::join(text, tokio::io::sink())))
            }
            RunRequest::Exec(command) => self.open_exec(id, command).await,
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
