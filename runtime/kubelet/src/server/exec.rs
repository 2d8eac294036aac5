//! exec and attach: a program's streams, over WebSocket or SPDY.

use super::{Answer, NodeApi, Refusal, bad, mux, query::Query, refuse, websocket};
use crate::members::member;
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

/// `kubectl exec`.
pub(super) async fn exec(
    api: &NodeApi,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Answer {
    let command: Vec<String> = query.all("command").map(ToOwned::to_owned).collect();
    if command.is_empty() {
        return Err(bad("a command is missing"));
    }
    let what = StreamRequest::Exec {
        container: running(api, pod, container).await?,
        command,
        stdin: query.is(&["input", "stdin"]),
        tty: query.is(&["tty"]),
    };
    answer(api, query, request, what).await
}

/// `kubectl attach`.
pub(super) async fn attach(
    api: &NodeApi,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Answer {
    let what = StreamRequest::Attach {
        container: running(api, pod, container).await?,
        stdin: query.is(&["input", "stdin"]),
    };
    answer(api, query, request, what).await
}

async fn running(api: &NodeApi, pod: &Pod, name: &str) -> Result<ContainerId, Refusal> {
    if member(pod, name).is_none() {
        let why = format!("container not found ({name:?})");
        return Err(refuse(StatusCode::NOT_FOUND, why));
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let view = api.agent.runtime.view(uid).await;
    let view = view.map_err(|e| refuse(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))?;
    let running = view.container(name).filter(|c| c.state.is_running());
    let running = running.ok_or_else(|| bad(format!("container {name:?} is not running")))?;
    Ok(running.id.clone())
}

/// Which streams the client wants.
#[derive(Copy, Clone, Debug)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

impl Wanted {
    fn of(query: &Query) -> Self {
        let tty = query.is(&["tty"]);
        Self {
            stdin: query.is(&["input", "stdin"]),
            stdout: query.is(&["output", "stdout"]),
            stderr: query.is(&["error", "stderr"]) && !tty,
            tty,
        }
    }

    /// The streams that a SPDY client opens: one for the end, and one for each of these.
    fn streams(self) -> usize {
        let each = [self.stdin, self.stdout, self.stderr, self.tty];
        1 + each.into_iter().filter(|w| *w).count()
    }
}

async fn answer(
    api: &NodeApi,
    query: &Query,
    request: Request<Incoming>,
    what: StreamRequest,
) -> Answer {
    let wanted = Wanted::of(query);
    if !(wanted.stdin || wanted.stdout || wanted.stderr) {
        return Err(bad("you must specify at least 1 of stdin, stdout, stderr"));
    }
    let env = api.agent.env.clone();
    let runtime = api.agent.runtime.clone();
    if let Some(names) = websocket::offered(request.headers()) {
        let protocol = Subprotocol::choose(names.iter().map(String::as_str)).ok_or_else(|| {
            bad(format!(
                "no subprotocol that this node speaks among {names:?}"
            ))
        })?;
        return websocket::accept(
            &env.clone(),
            request,
            protocol.name(),
            move |socket| async move {
                let session = runtime
                    .open(what)
                    .await
                    .unwrap_or_else(|e| Session::ended(Err(e)));
                over_websocket(&env, socket, protocol, session, wanted).await;
            },
        );
    }
    let names = mux::offered(request.headers());
    let names = names.ok_or_else(|| bad("you must ask for an upgrade to WebSocket or SPDY/3.1"))?;
    if !names.iter().any(|n| n == Protocol::V4.name()) {
        return Err(refuse(
            StatusCode::FORBIDDEN,
            format!("unable to upgrade: {names:?}"),
        ));
    }
    mux::accept(
        &env.clone(),
        request,
        Protocol::V4.name(),
        move |stream| async move {
            let open = runtime.open(what);
            over_spdy(&env, stream, open, wanted).await;
        },
    )
}

/// How long a client may take to say goodbye after it was told how the program ended.
const GOODBYE: Duration = Duration::from_secs(5);

/// The most that a client may say before all its streams are open.
const EARLY: usize = 64;

async fn over_websocket(
    env: &Env,
    socket: websocket::Socket,
    protocol: Subprotocol,
    session: Session,
    wanted: Wanted,
) {
    let Session { input, mut output } = session;
    let (send, mut receive) = socket.split();
    let mut client = Messages(send, protocol);
    let up = async {
        while let Some(Ok(frame)) = receive.next().await {
            // As in Kubernetes, a message that cannot be decoded is skipped.
            if matches!(frame, Frame::Binary(_) | Frame::Text(_))
                && let Ok(message) = protocol.decode(frame.into_data())
            {
                take(&input, message).await;
            }
        }
    };
    let down = async {
        // tells clients that the connection stands, before the program says anything
        let first = match wanted {
            Wanted { stdout: true, .. } => Channel::Stdout,
            Wanted { stderr: true, .. } => Channel::Stderr,
            _ => Channel::Error,
        };
        client.write(first, Bytes::new()).await;
        let outcome = pass_on(&mut output, wanted, &mut client).await;
        if let Some(report) = protocol.report(&outcome) {
            client.write(Channel::Error, report.into()).await;
        }
        websocket::finish(&mut client.0).await;
    };
    luthier_env::select! {
        () = down => {}
        () = up => return, // the client left: dropping the session ends what it ran
    }
    let rest = async { while let Some(Ok(_)) = receive.next().await {} };
    let _ = env.timeout(GOODBYE, rest).await;
}

async fn take(input: &Input, message: Message) {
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

/// The client, as what it is written to.
trait Client {
    /// Whether it took the data.
    fn write(&mut self, channel: Channel, data: Bytes) -> impl Future<Output = bool> + Send;
}

struct Messages(SplitSink<websocket::Socket, Frame>, Subprotocol);

impl Client for Messages {
    async fn write(&mut self, channel: Channel, data: Bytes) -> bool {
        let payload = self.1.encode(channel, data);
        let frame = match self.1.is_text() {
            true => Frame::text(String::from_utf8_lossy(&payload).into_owned()),
            false => Frame::Binary(payload),
        };
        self.0.send(frame).await.is_ok()
    }
}

struct Streams<'a, S>(&'a mux::Writer<S>, &'a BTreeMap<Channel, StreamId>);

impl<S: AsyncRead + AsyncWrite + Send> Client for Streams<'_, S> {
    async fn write(&mut self, channel: Channel, data: Bytes) -> bool {
        match self.1.get(&channel) {
            Some(id) => self.0.send(*id, &data).await.is_ok(),
            None => false,
        }
    }
}

/// Writes the program's output until it ends, and returns how it ended.
async fn pass_on(output: &mut Outputs, wanted: Wanted, client: &mut impl Client) -> Outcome {
    loop {
        match output.next().await {
            Some(Output::Stdout(data)) if wanted.stdout && !data.is_empty() => {
                client.write(Channel::Stdout, data).await;
            }
            Some(Output::Stderr(data)) if wanted.stderr && !data.is_empty() => {
                client.write(Channel::Stderr, data).await;
            }
            Some(Output::End(Ok(code))) => break Outcome::Exited(code),
            Some(Output::End(Err(e))) => break Outcome::Failed(e.to_string()),
            Some(_) => {}
            None => break Outcome::Failed("the connection to the container broke".to_owned()),
        }
    }
}

async fn over_spdy(
    env: &Env,
    stream: impl AsyncRead + AsyncWrite + Send,
    open: impl Future<Output = luthier_runtime::Result<Session>>,
    wanted: Wanted,
) {
    let mut events = mux::split(stream);
    let writer = events.writer.clone();
    // The client opens its streams first; nothing runs before all are there. What it says meanwhile is for later.
    let mut streams: BTreeMap<Channel, StreamId> = BTreeMap::new();
    let mut early = Vec::new();
    let collect = async {
        while streams.len() < wanted.streams() {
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
                Some(other) if early.len() < EARLY => early.push(other),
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
                        take(&input, Message::Data(channel, data)).await;
                    }
                }
                Event::Finished(id) | Event::Reset(id, _) => {
                    if let Some(channel) = channel_of(id) {
                        take(&input, Message::Close(channel)).await;
                    }
                }
                _ => {}
            }
        }
    };
    let down = async {
        let mut client = Streams(&writer, &streams);
        let outcome = pass_on(&mut output, wanted, &mut client).await;
        client.write(Channel::Error, outcome.to_json().into()).await;
        for id in streams.values() {
            let _ = writer.finish(*id).await;
        }
    };
    luthier_env::select! {
        () = down => {}
        () = up => return, // the client left
    }
    let rest = async { while events.next().await.is_some() {} };
    let _ = env.timeout(GOODBYE, rest).await;
}
