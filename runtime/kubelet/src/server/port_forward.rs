//! The port-forward endpoint, which multiplexes connections to a pod's ports.
//!
//! Source: `k8s.io/cri-streaming/pkg/streaming/portforward`.

use super::{
    HEARTBEAT_PERIOD, HandlerResult, KubeletServer, bad_request, http_error, linger::linger,
    query::Query, spdy, websocket,
};
use bytes::{Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use http::{Request, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Cancel, Env};
use luthier_runtime::{ContainerRuntime, Output, SandboxId, Session, StreamRequest};
use luthier_streams::{
    PORT_FORWARD_PROTOCOL, PORT_FORWARD_TUNNEL_PROTOCOL, Protocol,
    spdy::{Event, Headers, StreamId},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};
use tokio_tungstenite::tungstenite::Message as Frame;

/// The time that a pod has to read the rest of a connection that its client has abandoned.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);

/// The pod that connections are forwarded to.
#[derive(Clone, Debug)]
struct Target {
    env: Env,
    runtime: Arc<dyn ContainerRuntime>,
    sandbox: SandboxId,
    pod: String,
}

impl Target {
    async fn open(&self, port: u16) -> Result<Session, String> {
        let sandbox = self.sandbox.clone();
        let request = StreamRequest::PortForward { sandbox, port };
        let opened = self.runtime.open(request).await;
        opened.map_err(|e| format!("error forwarding port {port} to pod {}: {e}", self.pod))
    }
}

/// Handles `kubectl port-forward`.
pub(super) async fn handle(
    api: &KubeletServer,
    pod: &Pod,
    query: &Query,
    request: Request<Incoming>,
) -> HandlerResult {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let view = api.context.runtime.view(uid).await;
    let view = view.map_err(|e| http_error(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))?;
    let sandbox = view.sandbox().filter(|s| s.ready);
    let target = Target {
        env: api.context.env.clone(),
        runtime: api.context.runtime.clone(),
        sandbox: sandbox
            .ok_or_else(|| bad_request("the pod is not running"))?
            .id
            .clone(),
        pod: pod.metadata.name.clone().unwrap_or_default(),
    };
    let env = target.env.clone();
    if let Some(names) = websocket::offered(request.headers()) {
        if names.iter().any(|n| n == PORT_FORWARD_TUNNEL_PROTOCOL) {
            return websocket::accept(
                &env,
                request,
                PORT_FORWARD_TUNNEL_PROTOCOL,
                |socket| async move {
                    let (near, far) = tokio::io::duplex(64 << 10);
                    futures::join!(websocket::tunnel(socket, far), over_spdy(target, near));
                },
            );
        }
        if Protocol::choose(names.iter().map(String::as_str)).is_none() {
            return Err(bad_request(format!(
                "no supported subprotocol among {names:?}"
            )));
        }
        let ports = query.all("ports").chain(query.all("port"));
        let ports = ports.flat_map(|list| list.split(',')).map(str::parse);
        let ports: Vec<u16> = ports
            .collect::<Result<_, _>>()
            .map_err(|e| bad_request(format!("invalid port: {e}")))?;
        if ports.is_empty() || ports.len() > 127 {
            return Err(bad_request("query parameter \"ports\" is required"));
        }
        return websocket::accept(&env, request, Protocol::V4.name(), |socket| {
            over_channels(target, socket, ports)
        });
    }
    let names = spdy::offered(request.headers());
    let names =
        names.ok_or_else(|| bad_request("the request must upgrade to WebSocket or SPDY/3.1"))?;
    if !names.iter().any(|n| n == PORT_FORWARD_PROTOCOL) {
        return Err(http_error(
            StatusCode::FORBIDDEN,
            format!("unable to upgrade: {names:?}"),
        ));
    }
    spdy::accept(&env, request, PORT_FORWARD_PROTOCOL, |stream| {
        over_spdy(target, stream)
    })
}

/// Serves SPDY. Each forwarded connection is a data stream and an error stream with the same
/// request ID.
async fn over_spdy<S: AsyncRead + AsyncWrite + Send + 'static>(target: Target, stream: S) {
    let mut events = spdy::split(stream);
    let writer = events.writer.clone();
    let mut errors: BTreeMap<String, StreamId> = BTreeMap::new();
    let mut inputs: BTreeMap<StreamId, mpsc::Sender<Bytes>> = BTreeMap::new();
    // A token is cancelled when either side gives up its stream.
    let mut streams: BTreeMap<StreamId, Cancel> = BTreeMap::new();
    let spdy_heartbeat = SpdyHeartbeat::default();
    let request = |h: &Headers| {
        let id = h.get("requestid").or(h.get("port"));
        id.unwrap_or_default().to_owned()
    };
    while let Some(event) = events.next().await {
        match event {
            Event::Opened(id, headers) => {
                let port = headers.get("port").and_then(|p| p.parse::<u16>().ok());
                match (headers.get("streamtype"), port) {
                    (Some("error"), Some(_)) => {
                        errors.insert(request(&headers), id);
                    }
                    (Some("data"), Some(port)) => {
                        let (to, from) = mpsc::channel(Session::CHANNEL_CAPACITY);
                        inputs.insert(id, to);
                        let error = errors.remove(&request(&headers));
                        let (target, writer) = (target.clone(), writer.clone());
                        let ended = Cancel::new();
                        streams.retain(|_, ended| !ended.is_cancelled());
                        streams.insert(id, ended.clone());
                        let env = target.env.clone();
                        env.spawn("forwarded connection", async move {
                            forward(&target, port, from, &writer, id, error, &ended).await;
                            ended.cancel();
                        })
                        .detach();
                    }
                    _ => {
                        let _ = writer.reset(id).await;
                        continue;
                    }
                }
                if writer.accept(id).await.is_err() {
                    break;
                }
            }
            Event::Data(id, data) => {
                let Some(to) = inputs.get(&id) else { continue };
                let heartbeat = || spdy_heartbeat.send(&target.env, &writer, id);
                match while_connected(&target.env, to.send(data), heartbeat).await {
                    Some(Ok(())) => {}
                    Some(Err(_)) => drop(inputs.remove(&id)),
                    None => break,
                }
            }
            Event::Finished(id) => {
                inputs.remove(&id);
            }
            Event::Reset(id, _) => {
                inputs.remove(&id);
                if let Some(ended) = streams.remove(&id) {
                    ended.cancel();
                }
            }
            _ => {}
        }
    }
    streams.values().for_each(Cancel::cancel);
}

/// Awaits a write to the pod. Returns `None` if the client leaves first.
///
/// Nothing reads from the client meanwhile, so only a `heartbeat` that fails shows that it has left.
/// It must not wait: a client may read nothing until its upload is complete.
async fn while_connected<T>(
    env: &Env,
    write: impl Future<Output = T>,
    heartbeat: impl Fn() -> bool,
) -> Option<T> {
    let mut write = std::pin::pin!(write);
    loop {
        if let Ok(written) = env.timeout(HEARTBEAT_PERIOD, &mut write).await {
            return Some(written);
        }
        if !heartbeat() {
            return None;
        }
    }
}

/// The keep-alive frames of one SPDY connection. A write cannot be interrupted, so each has a task.
#[derive(Default)]
struct SpdyHeartbeat {
    /// Locked while a frame is being written. True once a write has failed.
    has_failed: Arc<tokio::sync::Mutex<bool>>,
}

impl SpdyHeartbeat {
    /// Sends a frame unless one is under way. Returns false if an earlier one has failed.
    fn send<S: AsyncRead + AsyncWrite + Send + 'static>(
        &self,
        env: &Env,
        writer: &spdy::Writer<S>,
        id: StreamId,
    ) -> bool {
        let Ok(mut has_failed) = self.has_failed.clone().try_lock_owned() else {
            return true;
        };
        if *has_failed {
            return false;
        }

        let writer = writer.clone();
        env.spawn("port-forward heartbeat", async move {
            *has_failed = writer.keep_alive(id).await.is_err();
        })
        .detach();
        true
    }
}

async fn forward<S: AsyncRead + AsyncWrite>(
    target: &Target,
    port: u16,
    from: mpsc::Receiver<Bytes>,
    writer: &spdy::Writer<S>,
    id: StreamId,
    error: Option<StreamId>,
    abandoned: &Cancel,
) {
    let failure = match target.open(port).await {
        Err(e) => Some(e),
        Ok(session) => {
            let send = |data: Bytes| async move { writer.send(id, &data).await.is_ok() };
            copy_connection(&target.env, session, from, send, abandoned).await
        }
    };
    if let (Some(text), Some(error)) = (failure, error) {
        let _ = writer.send(error, text.as_bytes()).await;
    }
    let _ = writer.finish(id).await;
    if let Some(error) = error {
        let _ = writer.finish(error).await;
    }
}

/// Copies one connection until the pod's side closes or the client has abandoned it, and returns
/// the text for the error stream. `send` returns whether the client is still connected.
async fn copy_connection<F: Future<Output = bool>>(
    env: &Env,
    Session { input, output }: Session,
    mut from: mpsc::Receiver<Bytes>,
    send: impl Fn(Bytes) -> F,
    abandoned: &Cancel,
) -> Option<String> {
    let deliver = async {
        while let Some(data) = from.recv().await {
            if !input.send(data).await {
                break;
            }
        }
        // More data for a pod that no longer reads must not block the client's other connections.
        from.close();
        input.close().await;

        // The client's close is only a half-close.
        abandoned.cancelled().await;
        input.flush().await;
    };
    let overdue = async {
        abandoned.cancelled().await;
        env.sleep(ABANDONED_TIMEOUT).await;
    };

    // Only the wait for output is interrupted. A write must not be: the streams share the
    // connection, and half a frame would break them all.
    let stop = Cancel::new();
    let up = async {
        luthier_env::select! { () = deliver => {}, () = overdue => {} }
        stop.cancel();
        std::future::pending().await
    };
    let down = async {
        let mut output = std::pin::pin!(output.take_until(stop.cancelled()));
        while let Some(chunk) = output.next().await {
            match chunk {
                Output::Stdout(data) if !send(data.clone()).await => break,
                Output::End(Err(e)) => return Some(e.to_string()),
                Output::End(_) => break,
                _ => {}
            }
        }
        None
    };
    luthier_env::select! {
        failure = down => failure,
        never = up => never,
    }
}

/// Serves the older WebSocket protocol of non-Go clients: a data and an error channel for each
/// port, each starting with the port number.
async fn over_channels(target: Target, socket: websocket::Socket, ports: Vec<u16>) {
    let (mut send, mut receive) = socket.split();
    let (out, mut queue) = mpsc::channel::<Frame>(Session::CHANNEL_CAPACITY);
    let mut inputs = Vec::new();
    let mut sessions = Vec::new();
    for (i, port) in ports.into_iter().enumerate() {
        let channel = 2 * i as u8;
        for channel in [channel, channel + 1] {
            let hello = framed(channel, &port.to_le_bytes());
            if send.send(Frame::Binary(hello)).await.is_err() {
                return;
            }
        }
        match target.open(port).await {
            Ok(Session { input, output }) => {
                inputs.push(Some(input));
                sessions.push((channel, output));
            }
            Err(e) => {
                inputs.push(None);
                let _ = send
                    .send(Frame::Binary(framed(channel + 1, e.as_bytes())))
                    .await;
            }
        }
    }
    // The queue ends with the last session, so this must not keep it open.
    let weak_out = out.downgrade();
    let heartbeat = || {
        weak_out.upgrade().is_none_or(|out| {
            // A full queue has frames whose write fails just as well.
            let _ = out.try_send(Frame::Pong(Bytes::new()));
            !out.is_closed()
        })
    };
    let up = async {
        while let Some(Ok(frame)) = receive.next().await {
            if let Frame::Binary(mut payload) = frame
                && !payload.is_empty()
            {
                let channel = payload.split_to(1)[0];
                let input = inputs.get(usize::from(channel / 2));
                if let (0, Some(Some(input))) = (channel % 2, input) {
                    let written = while_connected(&target.env, input.send(payload), heartbeat);
                    if written.await.is_none() {
                        return;
                    }
                }
            }
        }
    };
    let pumps = sessions.into_iter().map(|(channel, mut output)| {
        let out = out.clone();
        async move {
            while let Some(chunk) = output.next().await {
                let frame = match chunk {
                    Output::Stdout(data) => framed(channel, &data),
                    Output::End(Err(e)) => framed(channel + 1, e.to_string().as_bytes()),
                    _ => continue,
                };
                if out.send(Frame::Binary(frame)).await.is_err() {
                    return;
                }
            }
        }
    });
    let pumps = futures::future::join_all(pumps);
    drop(out);
    // It owns the queue, so that a failed write ends the senders.
    let down = async move {
        while let Some(frame) = queue.recv().await {
            if send.send(frame).await.is_err() {
                return;
            }
        }
        super::websocket::finish(&mut send).await;
    };
    luthier_env::select! {
        _ = futures::future::join(pumps, down) => {}
        () = up => return,
    }
    linger(&target.env, receive).await;
}

fn framed(channel: u8, data: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + data.len());
    out.extend_from_slice(&[channel]);
    out.extend_from_slice(data);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_runtime::Command;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn abandoned_connection_ends_once_the_pod_has_read_it_or_after_a_timeout() {
        let pause = Duration::from_secs(1);
        for (pod_reads, lasts) in [(true, pause), (false, ABANDONED_TIMEOUT)] {
            let env = Env::simulated(1);
            let (session, mut pod) = Session::new();
            let (to, from) = mpsc::channel(1);
            to.send(Bytes::from("last")).await.unwrap();
            drop(to);
            let abandoned = Cancel::new();
            abandoned.cancel();

            let start = env.now();
            let copy = copy_connection(&env, session, from, |_| ready(true), &abandoned);
            let read = async {
                if pod_reads {
                    env.sleep(pause).await;
                    assert_eq!(pod.input.recv().await, Some(Command::Data("last".into())));
                    assert_eq!(pod.input.recv().await, Some(Command::Close));
                }
            };
            assert_eq!(futures::join!(copy, read).0, None);
            assert_eq!((env.now() - start).as_secs(), lasts.as_secs());
            assert!(pod.output.is_closed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_to_a_pod_that_does_not_read_lasts_until_the_client_leaves() {
        let env = Env::simulated(1);
        let start = env.now();
        let stays = 3 * HEARTBEAT_PERIOD;
        let heartbeat = || env.now() - start < stays;

        let slow = while_connected(&env, env.sleep(stays / 2), heartbeat);
        assert_eq!(slow.await, Some(()));

        let stuck = while_connected(&env, std::future::pending::<()>(), heartbeat);
        assert_eq!(stuck.await, None);
        assert!(env.now() - start <= stays + HEARTBEAT_PERIOD);
    }

    #[tokio::test(start_paused = true)]
    async fn data_for_a_pod_that_no_longer_reads_is_rejected_and_its_response_arrives() {
        let env = Env::simulated(1);
        let (session, mut pod) = Session::new();
        pod.input.close();
        let (to, from) = mpsc::channel(1);
        let (responses, mut received) = mpsc::channel(1);
        let send = |data: Bytes| ready(responses.try_send(data).is_ok());
        let abandoned = Cancel::new();

        let copy = copy_connection(&env, session, from, send, &abandoned);
        let exchange = async {
            while to.send(Bytes::from("more")).await.is_ok() {}
            for output in [Output::Stdout("enough".into()), Output::End(Ok(0))] {
                pod.output.send(output).await.unwrap();
            }
        };
        let ended = env.timeout(ABANDONED_TIMEOUT, futures::future::join(copy, exchange));
        assert_eq!(ended.await.ok(), Some((None, ())));
        assert_eq!(received.try_recv().unwrap(), "enough");
    }
}
