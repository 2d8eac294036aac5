//! The exec and attach endpoints, over WebSocket or SPDY, and `/run`.
//!
//! Source: `k8s.io/cri-streaming/pkg/streaming/remotecommand`.

mod abandoned;
mod relay;

use super::{
    HandlerResult, HttpError, KubeletServer, bad_request, full, http_error, linger::linger,
    query::Query, spdy, websocket,
};
use crate::spec::containers::pod_container;
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Cancel, Env, error_chain};
use luthier_runtime::{ContainerId, Session, StreamRequest};
use luthier_streams::{
    Channel, Message, Protocol, Subprotocol,
    spdy::{Event, StreamId},
};
use relay::{Client, SpdyClient, WebSocketClient, copy_output, handle_input};
use std::{collections::BTreeMap, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::tungstenite::Message as Frame;

/// The time after which a command of `/run` is killed: the write timeout of Kubernetes' kubelet.
const RUN_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// Handles `kubectl exec`.
pub(super) async fn exec(
    api: &KubeletServer,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> HandlerResult {
    let command: Vec<String> = query.all("command").map(ToOwned::to_owned).collect();
    if command.is_empty() {
        return Err(bad_request("query parameter \"command\" is required"));
    }
    let stream_request = StreamRequest::Exec {
        container: running(api, pod, container).await?,
        command,
        stdin: query.flag(&["input", "stdin"]),
        tty: query.flag(&["tty"]),
    };
    let options = StreamOptions::of(query, Kind::Exec);
    upgrade(api, options, request, stream_request).await
}

/// Handles `kubectl attach`.
pub(super) async fn attach(
    api: &KubeletServer,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> HandlerResult {
    let stream_request = StreamRequest::Attach {
        container: running(api, pod, container).await?,
        stdin: query.flag(&["input", "stdin"]),
    };

    // As in containerd (`Attach` in internal/cri/io/container_io.go), the end of the input is either
    // passed on or ends the session. A terminal has no end of input.
    let closes_stdin = pod_container(pod, container)
        .is_some_and(|c| c.container.stdin_once == Some(true) && c.container.tty != Some(true));
    let kind = if closes_stdin {
        Kind::AttachUntilExit
    } else {
        Kind::AttachUntilEndOfInput
    };
    upgrade(api, StreamOptions::of(query, kind), request, stream_request).await
}

/// Handles `/run`, which returns the output of a command (`getRun` in
/// pkg/kubelet/server/server.go).
pub(super) async fn run(
    api: &KubeletServer,
    pod: &Pod,
    container: &str,
    query: &Query,
) -> HandlerResult {
    let text = query.get("cmd");
    let text = text.ok_or_else(|| bad_request("query parameter \"cmd\" is required"))?;
    let command = Vec::from_iter(text.split(' ').map(ToOwned::to_owned));
    let id = running(api, pod, container).await?;

    let done = api
        .context
        .runtime
        .exec_sync(&id, &command, RUN_TIMEOUT)
        .await;
    let done = done.map_err(|e| http_error(StatusCode::INTERNAL_SERVER_ERROR, error_chain(&e)))?;
    if done.code != 0 {
        let stderr = String::from_utf8_lossy(&done.stderr);
        let why = format!("command '{text}' exited with {}: {stderr}", done.code);
        return Err(http_error(StatusCode::INTERNAL_SERVER_ERROR, why));
    }
    Ok(full(
        "application/json",
        [done.stdout, done.stderr].concat(),
    ))
}

/// Returns the ID of a pod's running container.
pub(super) async fn running(
    api: &KubeletServer,
    pod: &Pod,
    name: &str,
) -> Result<ContainerId, HttpError> {
    if pod_container(pod, name).is_none() {
        let why = format!("container not found ({name:?})");
        return Err(http_error(StatusCode::NOT_FOUND, why));
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let view = api.context.runtime.view(uid).await;
    let view = view.map_err(|e| http_error(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))?;
    let running = view.container(name).filter(|c| c.state.is_running());
    let running =
        running.ok_or_else(|| bad_request(format!("container {name:?} is not running")))?;
    Ok(running.id.clone())
}

/// The streams that the client requested.
#[derive(Copy, Clone, Debug)]
struct StreamOptions {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
    kind: Kind,
}

/// The kind of a session, by what ends it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Kind {
    Exec,
    AttachUntilExit,
    /// The container keeps its input open for the next client.
    AttachUntilEndOfInput,
}

impl StreamOptions {
    fn of(query: &Query, kind: Kind) -> Self {
        let tty = query.flag(&["tty"]);
        Self {
            stdin: query.flag(&["input", "stdin"]),
            stdout: query.flag(&["output", "stdout"]),
            stderr: query.flag(&["error", "stderr"]) && !tty,
            tty,
            kind,
        }
    }

    /// Returns the number of streams that a SPDY client opens: the error stream, and one for each
    /// option that is set.
    fn streams(self) -> usize {
        let each = [self.stdin, self.stdout, self.stderr, self.tty];
        1 + each.into_iter().filter(|w| *w).count()
    }
}

async fn upgrade(
    api: &KubeletServer,
    options: StreamOptions,
    request: Request<Incoming>,
    stream_request: StreamRequest,
) -> HandlerResult {
    if !(options.stdin || options.stdout || options.stderr) {
        return Err(bad_request(
            "you must specify at least 1 of stdin, stdout, stderr",
        ));
    }
    let env = api.context.env.clone();
    let runtime = api.context.runtime.clone();
    if let Some(names) = websocket::offered(request.headers()) {
        let protocol = Subprotocol::choose(names.iter().map(String::as_str))
            .ok_or_else(|| bad_request(format!("no supported subprotocol among {names:?}")))?;
        return websocket::accept(
            &env.clone(),
            request,
            protocol.name(),
            move |socket| async move {
                let session = runtime
                    .open(stream_request)
                    .await
                    .unwrap_or_else(|e| Session::ended(Err(e)));
                over_websocket(&env, socket, protocol, session, options).await;
            },
        );
    }
    let names = spdy::offered(request.headers());
    let names =
        names.ok_or_else(|| bad_request("the request must upgrade to WebSocket or SPDY/3.1"))?;
    if !names.iter().any(|n| n == Protocol::V4.name()) {
        return Err(http_error(
            StatusCode::FORBIDDEN,
            format!("unable to upgrade: {names:?}"),
        ));
    }
    spdy::accept(
        &env.clone(),
        request,
        Protocol::V4.name(),
        move |stream| async move {
            let open = runtime.open(stream_request);
            over_spdy(&env, stream, open, options).await;
        },
    )
}

/// The maximum number of events that are buffered before all of a client's streams are open.
const MAX_EARLY_EVENTS: usize = 64;

async fn over_websocket(
    env: &Env,
    socket: websocket::Socket,
    protocol: Subprotocol,
    session: Session,
    options: StreamOptions,
) {
    let Session { input, mut output } = session;
    let (mut client, mut receive) = WebSocketClient::split(socket, protocol);
    let detached = Cancel::new();
    let up = async {
        while let Some(Ok(frame)) = receive.next().await {
            // As in Kubernetes, a message that cannot be decoded is skipped.
            if matches!(frame, Frame::Binary(_) | Frame::Text(_))
                && let Ok(message) = protocol.decode(frame.into_data())
            {
                handle_input(env, &input, options, message, &detached).await;
            }
        }
    };
    let down = async {
        // An empty first message signals that the connection is established, before any output.
        let first = match options {
            StreamOptions { stdout: true, .. } => Channel::Stdout,
            StreamOptions { stderr: true, .. } => Channel::Stderr,
            _ => Channel::Error,
        };
        // A client that has left already may still have input to deliver.
        let _ = client.write(first, Bytes::new()).await;
        let outcome = copy_output(env, &mut output, options, &mut client, &detached).await?;
        if let Some(report) = protocol.report(&outcome) {
            client.write(Channel::Error, report.into()).await?;
        }
        client.finish().await
    };
    let has_client_left = luthier_env::select! {
        finished = down => finished.is_err(),
        () = up => true,
    };

    if has_client_left {
        abandoned::finish(env, Session { input, output }, options);
    } else {
        drop((input, output));
        linger(env, receive).await;
    }
}

async fn over_spdy(
    env: &Env,
    stream: impl AsyncRead + AsyncWrite + Send,
    open: impl Future<Output = luthier_runtime::Result<Session>>,
    options: StreamOptions,
) {
    let mut events = spdy::split(stream);
    let writer = events.writer.clone();
    // The client opens its streams first, and the process starts once all are open. Earlier events
    // are buffered.
    let mut streams: BTreeMap<Channel, StreamId> = BTreeMap::new();
    let mut early = Vec::new();
    let collect = async {
        while streams.len() < options.streams() {
            match events.next().await {
                Some(Event::Opened(id, headers)) => {
                    let channel = headers.get("streamtype").and_then(Channel::of_stream_type);
                    let Some(channel) = channel else {
                        return false;
                    };
                    streams.insert(channel, id);
                    if writer.accept(id).await.is_err() {
                        return false;
                    }
                }
                Some(other) if early.len() < MAX_EARLY_EVENTS => early.push(other),
                _ => return false,
            }
        }
        true
    };
    if env.timeout(Duration::from_secs(30), collect).await != Ok(true) {
        return;
    }
    let session = open.await.unwrap_or_else(|e| Session::ended(Err(e)));
    let Session { input, mut output } = session;
    let detached = Cancel::new();
    let channel_of = |id: StreamId| {
        let found = streams.iter().find(|(_, i)| **i == id);
        found.map(|(channel, _)| *channel)
    };
    let up = async {
        let mut early = early.into_iter();
        loop {
            let event = match early.next() {
                Some(event) => event,
                None => match events.next().await {
                    Some(event) => event,
                    None => return,
                },
            };
            match event {
                Event::Data(id, data) => {
                    if let Some(channel) = channel_of(id) {
                        let message = Message::Data(channel, data);
                        handle_input(env, &input, options, message, &detached).await;
                    }
                }
                Event::Finished(id) | Event::Reset(id, _) => {
                    if let Some(channel) = channel_of(id) {
                        let message = Message::Close(channel);
                        handle_input(env, &input, options, message, &detached).await;
                    }
                }
                _ => {}
            }
        }
    };
    let down = async {
        let mut client = SpdyClient(&writer, &streams);
        let outcome = copy_output(env, &mut output, options, &mut client, &detached).await?;
        client
            .write(Channel::Error, outcome.to_json().into())
            .await?;
        client.finish().await
    };
    let has_client_left = luthier_env::select! {
        finished = down => finished.is_err(),
        () = up => true,
    };

    if has_client_left {
        abandoned::finish(env, Session { input, output }, options);
    } else {
        drop((input, output));
        linger(env, events.into_activity()).await;
    }
}
