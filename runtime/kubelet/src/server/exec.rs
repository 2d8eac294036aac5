//! The exec and attach endpoints, over WebSocket or SPDY.

use super::{
    HandlerResult, HttpError, KubeletServer, bad_request, http_error, query::Query, spdy, websocket,
};
use crate::spec::containers::pod_container;
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream::SplitSink};
use http::{Request, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_runtime::{ContainerId, Input, Output, Outputs, Session, StreamRequest};
use luthier_streams::{
    Channel, Message, Outcome, Protocol, Subprotocol, TerminalSize,
    spdy::{Event, StreamId},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::tungstenite::Message as Frame;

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
    upgrade(api, query, request, stream_request).await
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
    upgrade(api, query, request, stream_request).await
}

async fn running(api: &KubeletServer, pod: &Pod, name: &str) -> Result<ContainerId, HttpError> {
    if pod_container(pod, name).is_none() {
        let why = format!("container not found ({name:?})");
        return Err(http_error(StatusCode::NOT_FOUND, why));
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let view = api.agent.runtime.view(uid).await;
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
    /// False for attach, where kubectl takes any exit code but 0 for a failure to attach.
    reports_exit_code: bool,
}

impl StreamOptions {
    fn of(query: &Query, request: &StreamRequest) -> Self {
        let tty = query.flag(&["tty"]);
        Self {
            stdin: query.flag(&["input", "stdin"]),
            stdout: query.flag(&["output", "stdout"]),
            stderr: query.flag(&["error", "stderr"]) && !tty,
            tty,
            reports_exit_code: matches!(request, StreamRequest::Exec { .. }),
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
    query: &Query,
    request: Request<Incoming>,
    stream_request: StreamRequest,
) -> HandlerResult {
    let options = StreamOptions::of(query, &stream_request);
    if !(options.stdin || options.stdout || options.stderr) {
        return Err(bad_request(
            "you must specify at least 1 of stdin, stdout, stderr",
        ));
    }
    let env = api.agent.env.clone();
    let runtime = api.agent.runtime.clone();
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

/// The time that a client has to close the connection after it was sent the exit status.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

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
    let (send, mut receive) = socket.split();
    let mut client = WebSocketClient(send, protocol);
    let up = async {
        while let Some(Ok(frame)) = receive.next().await {
            // As in Kubernetes, a message that cannot be decoded is skipped.
            if matches!(frame, Frame::Binary(_) | Frame::Text(_))
                && let Ok(message) = protocol.decode(frame.into_data())
            {
                handle_input(&input, message).await;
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
        client.write(first, Bytes::new()).await;
        let outcome = copy_output(&mut output, options, &mut client).await;
        if let Some(report) = protocol.report(&outcome) {
            client.write(Channel::Error, report.into()).await;
        }
        websocket::finish(&mut client.0).await;
    };
    luthier_env::select! {
        () = down => {}
        () = up => return, // the client disconnected: dropping the session ends its process
    }
    let rest = async { while let Some(Ok(_)) = receive.next().await {} };
    let _ = env.timeout(CLOSE_TIMEOUT, rest).await;
}

async fn handle_input(input: &Input, message: Message) {
    match message {
        Message::Data(Channel::Stdin, data) if !data.is_empty() => {
            input.send(data).await;
        }
        Message::Data(Channel::Resize, text) => {
            if let Some(size) = TerminalSize::from_json(&text) {
                input.resize(size.width, size.height).await;
            }
        }
        Message::Close(Channel::Stdin) => input.close().await,
        _ => {}
    }
}

/// The sending side of a connection to the client.
trait Client {
    /// Writes data to a channel, and returns whether it succeeded.
    fn write(&mut self, channel: Channel, data: Bytes) -> impl Future<Output = bool> + Send;
}

struct WebSocketClient(SplitSink<websocket::Socket, Frame>, Subprotocol);

impl Client for WebSocketClient {
    async fn write(&mut self, channel: Channel, data: Bytes) -> bool {
        let payload = self.1.encode(channel, data);
        let frame = match self.1.is_text() {
            true => Frame::text(String::from_utf8_lossy(&payload).into_owned()),
            false => Frame::Binary(payload),
        };
        self.0.send(frame).await.is_ok()
    }
}

struct SpdyClient<'a, S>(&'a spdy::Writer<S>, &'a BTreeMap<Channel, StreamId>);

impl<S: AsyncRead + AsyncWrite + Send> Client for SpdyClient<'_, S> {
    async fn write(&mut self, channel: Channel, data: Bytes) -> bool {
        match self.1.get(&channel) {
            Some(id) => self.0.send(*id, &data).await.is_ok(),
            None => false,
        }
    }
}

/// Copies the process's output to the client until it exits, and returns the outcome.
async fn copy_output(
    output: &mut Outputs,
    options: StreamOptions,
    client: &mut impl Client,
) -> Outcome {
    loop {
        match output.next().await {
            Some(Output::Stdout(data)) if options.stdout && !data.is_empty() => {
                client.write(Channel::Stdout, data).await;
            }
            Some(Output::Stderr(data)) if options.stderr && !data.is_empty() => {
                client.write(Channel::Stderr, data).await;
            }
            Some(Output::End(Ok(_))) if !options.reports_exit_code => break Outcome::Exited(0),
            Some(Output::End(Ok(code))) => break Outcome::Exited(code),
            Some(Output::End(Err(e))) => break Outcome::Failed(e.to_string()),
            Some(_) => {}
            None => break Outcome::Failed("the connection to the container was lost".to_owned()),
        }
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
                        handle_input(&input, Message::Data(channel, data)).await;
                    }
                }
                Event::Finished(id) | Event::Reset(id, _) => {
                    if let Some(channel) = channel_of(id) {
                        handle_input(&input, Message::Close(channel)).await;
                    }
                }
                _ => {}
            }
        }
    };
    let down = async {
        let mut client = SpdyClient(&writer, &streams);
        let outcome = copy_output(&mut output, options, &mut client).await;
        client.write(Channel::Error, outcome.to_json().into()).await;
        for id in streams.values() {
            let _ = writer.finish(*id).await;
        }
    };
    luthier_env::select! {
        () = down => {}
        () = up => return, // the client disconnected
    }
    let rest = async { while events.next().await.is_some() {} };
    let _ = env.timeout(CLOSE_TIMEOUT, rest).await;
}
