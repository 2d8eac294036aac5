//! Tests of the kubelet API with each client protocol, over in-memory connections in virtual time.

mod departure_tests;
mod node_client_tests;

use super::{KubeletServer, Peer, linger::LINGER_TIMEOUT};
use crate::{agent::directories::Directories, test_node::TestNode};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use luthier_runtime::{ContainerId, ContainerRuntime, RuntimeWrapper, Simulated, Wrapped};
use luthier_streams::{
    Channel, Message, Outcome, PORT_FORWARD_PROTOCOL, PORT_FORWARD_TUNNEL_PROTOCOL,
    PROTOCOL_HEADER,
    spdy::{Connection, Event, Headers, Role, StreamId},
};
use serde_json::json;
use std::{
    collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::{WebSocketStream, tungstenite::Message as Frame};

/// Starts a node with one running pod, and returns it with its server.
async fn start_node() -> (TestNode, KubeletServer) {
    let node = TestNode::new(1, |runtime| runtime);
    node.add(
        json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "x"}]}}),
    );
    node.after(1.0).await;
    assert_eq!(node.summary("a"), "Running ready c#0:runs");
    let api = KubeletServer::new(node.agent.server_context().into());
    (node, api)
}

/// Sends a request. `path` may start with another method than GET.
async fn send_get(
    node: &TestNode,
    api: &KubeletServer,
    authorized: bool,
    path: &str,
    headers: &[(&str, &str)],
) -> Response<Incoming> {
    let peer = if authorized {
        Peer::Trusted
    } else {
        Peer::Anonymous
    };
    send_as(node, api, peer, path, headers).await
}

async fn send_as(
    node: &TestNode,
    api: &KubeletServer,
    peer: Peer,
    path: &str,
    headers: &[(&str, &str)],
) -> Response<Incoming> {
    let (near, far) = tokio::io::duplex(64 << 10);
    let env = &node.agent.env;
    env.spawn("server", api.clone().serve(far, peer)).detach();
    let io = TokioIo::new(near);
    let (mut send, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
    env.spawn("client", connection.with_upgrades()).detach();
    let (method, path) = path.split_once(' ').unwrap_or(("GET", path));
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "node");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Empty::<Bytes>::new()).unwrap();
    send.send_request(request).await.unwrap()
}

async fn text(response: Response<Incoming>) -> (StatusCode, String) {
    let code = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (code, String::from_utf8(body.to_vec()).unwrap())
}

async fn websocket(
    node: &TestNode,
    api: &KubeletServer,
    path: &str,
    protocol: &str,
) -> WebSocketStream<TokioIo<Upgraded>> {
    websocket_as(node, api, Peer::Trusted, path, protocol).await
}

async fn websocket_as(
    node: &TestNode,
    api: &KubeletServer,
    peer: Peer,
    path: &str,
    protocol: &str,
) -> WebSocketStream<TokioIo<Upgraded>> {
    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-protocol", protocol),
    ];
    let headers: Vec<_> = headers.into_iter().filter(|(_, v)| !v.is_empty()).collect();
    let response = send_as(node, api, peer, path, &headers).await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(
        response.headers()["sec-websocket-accept"],
        "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    );
    let chosen = response.headers().get("sec-websocket-protocol");
    let chosen = chosen.map(|name| name.to_str().unwrap());
    assert_eq!(chosen, Some(protocol).filter(|name| !name.is_empty()));
    let io = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    let role = tokio_tungstenite::tungstenite::protocol::Role::Client;
    WebSocketStream::from_raw_socket(io, role, None).await
}

async fn spdy(
    node: &TestNode,
    api: &KubeletServer,
    path: &str,
    protocol: &str,
) -> TokioIo<Upgraded> {
    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "SPDY/3.1"),
        (PROTOCOL_HEADER, protocol),
    ];
    let response = send_get(node, api, true, path, &headers).await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()[PROTOCOL_HEADER], protocol);
    TokioIo::new(hyper::upgrade::on(response).await.unwrap())
}

/// Opens SPDY streams with these headers, writes to and half-closes each, and returns the data
/// received on each once all are closed.
async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    mut io: S,
    streams: &[(&[(&str, &str)], &str)],
) -> Vec<String> {
    let mut spdy = Connection::new(Role::Client);
    let mut ids: BTreeMap<StreamId, Vec<u8>> = BTreeMap::new();
    for (headers, data) in streams {
        let id = spdy.open(&Headers::from_iter(headers.iter().copied()));
        spdy.send(id, data.as_bytes());
        spdy.finish(id);
        ids.insert(id, Vec::new());
    }
    let mut buffer = vec![0; 4096];
    while ids.keys().any(|id| spdy.is_open(*id)) {
        io.write_all(&spdy.take_output()).await.unwrap();
        let n = io.read(&mut buffer).await.unwrap();
        assert!(n > 0, "the connection ended before its streams");
        for event in spdy.receive(&buffer[..n]).unwrap() {
            if let Event::Data(id, data) = event {
                ids.get_mut(&id).unwrap().extend_from_slice(&data);
            }
        }
    }
    let texts = ids.into_values().map(|b| String::from_utf8(b).unwrap());
    texts.collect()
}

#[tokio::test(start_paused = true)]
async fn only_the_api_server_is_answered() {
    let (node, api) = start_node().await;
    let (code, body) = text(send_get(&node, &api, false, "/healthz", &[]).await).await;
    assert_eq!((code, body.as_str()), (StatusCode::OK, "ok"));
    let (code, _) = text(send_get(&node, &api, false, "/pods", &[]).await).await;
    assert_eq!(code, StatusCode::UNAUTHORIZED);
    let (code, body) = text(send_get(&node, &api, true, "/pods", &[]).await).await;
    assert_eq!(code, StatusCode::OK);
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(list["items"][0]["metadata"]["name"], "a");
    let (code, body) = text(send_get(&node, &api, true, "/stats/summary", &[]).await).await;
    assert_eq!(code, StatusCode::OK);
    assert!(body.contains("\"workingSetBytes\":10485760"), "{body}");
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected_with_400_404_or_405() {
    let (node, api) = start_node().await;
    for (path, code) in [
        ("/x", 404),
        ("/containerLogs/ns/none/c", 404),
        ("/containerLogs/ns/a/none", 404),
        ("/containerLogs/ns/a/c?tailLines=x", 400),
        ("/containerLogs/ns/a/c?previous=true", 400),
        ("/exec/ns/a/none?command=x&output=1", 404),
        ("/exec/ns/a/c?output=1", 400),
        ("/exec/ns/a/c?command=x", 400),
        ("/exec/ns/a/c?command=x&output=1", 400), // no upgrade
        ("/exec/ns/a/other-uid/c?command=x&output=1", 404),
        ("/portForward/ns/a", 400),
        ("DELETE /exec/ns/a/c?command=x&output=1", 405),
        ("/run/ns/a/c?cmd=true", 405),
        ("POST /run/ns/a/c", 400),
        ("POST /checkpoint/ns/a/none", 404),
        ("POST /checkpoint/ns/a/c?timeout=soon", 400),
        ("POST /checkpoint/ns/a/c", 501),
        ("/debug/pprof/heap", 405),
        ("/logs/syslog", 404),
    ] {
        let (got, body) = text(send_get(&node, &api, true, path, &[]).await).await;
        assert_eq!(got.as_u16(), code, "{path}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn exec_reports_exit_status_over_websocket_and_spdy() {
    let (node, api) = start_node().await;
    let path = "/exec/ns/a/c?command=true&output=1&error=1";
    for protocol in ["v5.channel.k8s.io", "v4.channel.k8s.io"] {
        let mut socket = websocket(&node, &api, path, protocol).await;
        let (mut end, mut code) = (None, None);
        while let Some(Ok(frame)) = socket.next().await {
            match frame {
                Frame::Binary(payload) => {
                    if let Message::Data(Channel::Error, text) = Message::decode(payload).unwrap() {
                        end = Some(Outcome::from_json(&text));
                    }
                }
                Frame::Close(frame) => code = frame.map(|f| u16::from(f.code)),
                _ => {}
            }
        }
        assert_eq!((end, code), (Some(Outcome::Exited(0)), Some(1000)));
    }
    let io = spdy(&node, &api, path, "v4.channel.k8s.io").await;
    let streams: [(&[_], _); 3] = [
        (&[("streamType", "error")], ""),
        (&[("streamType", "stdout")], ""),
        (&[("streamType", "stderr")], ""),
    ];
    let got = exchange(io, &streams).await;
    assert_eq!(Outcome::from_json(got[0].as_bytes()), Outcome::Exited(0));
}

#[tokio::test(start_paused = true)]
async fn port_forward_works_over_spdy_tunnelled_spdy_and_websocket() {
    let (node, api) = start_node().await;
    let path = "/portForward/ns/a";
    let http_get = "GET / HTTP/1.0\r\n\r\n";
    let streams: [(&[_], _); 4] = [
        (
            &[("streamType", "error"), ("port", "80"), ("requestID", "0")],
            "",
        ),
        (
            &[("streamType", "data"), ("port", "80"), ("requestID", "0")],
            http_get,
        ),
        (
            &[("streamType", "error"), ("port", "81"), ("requestID", "1")],
            "",
        ),
        (
            &[("streamType", "data"), ("port", "81"), ("requestID", "1")],
            http_get,
        ),
    ];
    let check = |got: Vec<String>| {
        for pair in got.chunks(2) {
            assert_eq!(pair[0], "");
            assert!(pair[1].starts_with("HTTP/1.1 200 OK"), "{pair:?}");
        }
    };
    check(
        exchange(
            spdy(&node, &api, path, PORT_FORWARD_PROTOCOL).await,
            &streams,
        )
        .await,
    );

    let (near, far) = tokio::io::duplex(1000);
    let socket = websocket(&node, &api, path, PORT_FORWARD_TUNNEL_PROTOCOL).await;
    let carry = async {
        let (mut send, mut receive) = socket.split();
        let (mut read, mut write) = tokio::io::split(far);
        let up = async {
            let mut buffer = vec![0; 700];
            while let Ok(n @ 1..) = read.read(&mut buffer).await {
                let data = Bytes::copy_from_slice(&buffer[..n]);
                send.send(Frame::Binary(data)).await.unwrap();
            }
        };
        let down = async {
            while let Some(Ok(Frame::Binary(data))) = receive.next().await {
                write.write_all(&data).await.unwrap();
            }
        };
        luthier_env::select! { () = up => {}, () = down => {} }
    };
    let (got, ()) = futures::join!(exchange(near, &streams), carry);
    check(got);

    let path = "/portForward/ns/a?ports=80";
    let mut socket = websocket(&node, &api, path, "v4.channel.k8s.io").await;
    for channel in 0..2u8 {
        let hello = socket.next().await.unwrap().unwrap().into_data();
        assert_eq!(hello.as_ref(), [channel, 80, 0]);
    }
    let request = Bytes::from(format!("\0{http_get}"));
    socket.send(Frame::Binary(request)).await.unwrap();
    let response = socket.next().await.unwrap().unwrap().into_data();
    assert!(response.starts_with(b"\0HTTP/1.1 200 OK"));
}

#[tokio::test(start_paused = true)]
async fn exec_uses_the_framing_of_each_older_websocket_subprotocol() {
    let (node, api) = start_node().await;
    let success = "3eyJtZXRhZGF0YSI6e30sInN0YXR1cyI6IlN1Y2Nlc3MifQ==";
    for (protocol, expected) in [
        ("", vec![Frame::binary(vec![1])]),
        ("channel.k8s.io", vec![Frame::binary(vec![1])]),
        ("base64.channel.k8s.io", vec![Frame::text("1")]),
        (
            "v4.base64.channel.k8s.io",
            vec![Frame::text("1"), Frame::text(success)],
        ),
    ] {
        let mut socket =
            websocket(&node, &api, "/exec/ns/a/c?command=true&output=1", protocol).await;
        let mut frames = Vec::new();
        while let Some(Ok(frame @ (Frame::Binary(_) | Frame::Text(_)))) = socket.next().await {
            frames.push(frame);
        }
        assert_eq!(frames, expected, "{protocol}");
    }
}

/// A runtime whose checkpoints hold their time limit.
#[derive(Debug)]
struct WithCheckpoints(Simulated);

#[async_trait::async_trait]
impl RuntimeWrapper for WithCheckpoints {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.0
    }

    async fn checkpoint(
        &self,
        _: &ContainerId,
        archive: &Path,
        limit: Duration,
    ) -> luthier_runtime::Result<()> {
        fs::write(archive, format!("{limit:?}")).unwrap();
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoint_is_written_to_a_private_directory_if_the_runtime_supports_it() {
    let (node, _) = start_node().await;
    let root = node.disk.path();
    let request = async |runtime: Arc<dyn ContainerRuntime>| {
        let mut context = node.agent.server_context();
        context.directories = Directories::new(node.env.clone(), Some(root.to_owned()));
        context.runtime = runtime;
        let api = KubeletServer::new(context.into());
        let path = "POST /checkpoint/ns/a/c?timeout=1&timeout=700";
        text(send_get(&node, &api, true, path, &[]).await).await
    };

    let (code, body) = request(Arc::new(node.runtime.clone())).await;
    assert_eq!(code, StatusCode::NOT_IMPLEMENTED, "{body}");

    let (_, body) = request(Arc::new(Wrapped(WithCheckpoints(node.runtime.clone())))).await;
    let body: serde_json::Value = serde_json::from_str(&body).unwrap();
    let archive = body["items"][0].as_str().unwrap();
    let directory = root.join("checkpoints");
    let prefix = format!("{}/checkpoint-a_ns-c-", directory.display());
    assert!(
        archive.starts_with(&prefix) && archive.ends_with("Z.tar"),
        "{archive}"
    );
    assert_eq!(fs::read_to_string(archive).unwrap(), "700s");
    assert_eq!(directory.metadata().unwrap().mode() & 0o777, 0o700);
}

#[tokio::test(start_paused = true)]
async fn usual_paths_report_the_state_of_the_node() {
    let (node, api) = start_node().await;
    for (path, part) in [
        ("/configz", r#""memory.available":"100Mi""#),
        ("/configz", r#""maxPods":1000"#),
        ("/flagz", "\ncontainer-log-max-size=10Mi\n"),
        ("/statusz", "\nUp: 0 hr 00 min 01 sec\n"),
        ("/runningpods/", r#""name":"c""#),
        ("/logs/", "<pre>\n</pre>"),
        ("POST /run/ns/a/c?cmd=say+out+err", "out\nerr\n"),
        ("/healthz/syncloop", "ok"),
        ("/healthz?verbose", "[+]syncloop ok\n"),
        (
            "/metrics/slis",
            r#"{name="ping",status="success",type="healthz"} 1"#,
        ),
    ] {
        let (code, body) = text(send_get(&node, &api, true, path, &[]).await).await;
        assert!(
            code == StatusCode::OK && body.contains(part),
            "{path}: {code} {body}"
        );
    }

    let accept = [(
        "accept",
        "application/json;v=v1beta1;g=config.k8s.io;as=Statusz",
    )];
    let (_, body) = text(send_get(&node, &api, true, "/statusz", &accept).await).await;
    assert!(body.contains(r#""uptimeSeconds":1"#), "{body}");
}

#[tokio::test(start_paused = true)]
async fn healthz_rejects_credentials_that_give_no_access() {
    let (node, api) = start_node().await;
    let credentials = [("authorization", "Basic eDp5")];
    for (path, code) in [("/healthz", 401), ("/healthz/ping", 401), ("/livez", 200)] {
        let response = send_get(&node, &api, false, path, &credentials).await;
        assert_eq!(response.status(), code, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn starts_failures_and_terminations_are_counted_once() {
    let (mut node, api) = start_node().await;
    let missing =
        json!([{"name": "X", "valueFrom": {"secretKeyRef": {"name": "none", "key": "k"}}}]);
    node.add(
        json!({"metadata": {"name": "b"}, "spec": {"hostUsers": false,
        "containers": [{"name": "c", "image": "x", "env": missing}]}}),
    );
    node.add(
        json!({"metadata": {"name": "d"}, "spec": {"activeDeadlineSeconds": 5,
        "containers": [{"name": "c", "image": "x"}]}}),
    );
    node.after(60.0).await;

    let terminated = "kubelet_terminated_containers_total{container_type=\"container\",exit_code=";
    let check = |body: &str, name: &str, expected: &str| {
        let line = body.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.rsplit(' ').next());
        assert_eq!(value, Some(expected), "{name} in {body}");
    };
    let (_, body) = text(send_get(&node, &api, true, "/metrics", &[]).await).await;
    for (name, expected) in [
        ("kubelet_started_pods_total", "3"),
        ("kubelet_started_user_namespaced_pods_total", "1"),
        ("kubelet_started_user_namespaced_pods_errors_total", "1"),
        (terminated, "1"),
    ] {
        check(&body, name, expected);
    }

    // The test node keeps its counters across a restart, so a second count would show.
    node.restart_agent();
    node.after(60.0).await;
    let api = KubeletServer::new(node.agent.server_context().into());
    let (_, body) = text(send_get(&node, &api, true, "/metrics", &[]).await).await;
    check(&body, terminated, "1");
}

#[tokio::test(start_paused = true)]
async fn attach_ends_with_its_input_unless_that_closes_stdin() {
    let (node, api) = start_node().await;
    for (name, stdin_once, tty, ends) in [
        ("open", false, false, true),
        ("tty", false, true, true),
        ("once-tty", true, true, true),
        ("once", true, false, false),
    ] {
        node.add(json!({"metadata": {"name": name}, "spec": {"containers": [
            {"name": "c", "image": "x", "stdin": true, "stdinOnce": stdin_once, "tty": tty}]}}));
        node.after(1.0).await;
        let path = format!("/attach/ns/{name}/c?input=1&output=1");
        let limit = Duration::from_secs(5);

        let mut socket = websocket(&node, &api, &path, "v5.channel.k8s.io").await;
        let close = Frame::Binary(Message::Close(Channel::Stdin).encode());
        socket.send(close).await.unwrap();
        let closed = node.env.timeout(limit, socket.count()).await;
        assert_eq!(closed.is_ok(), ends, "{name} over WebSocket");

        let io = spdy(&node, &api, &path, "v4.channel.k8s.io").await;
        let streams: [(&[_], _); 3] = [
            (&[("streamType", "error")], ""),
            (&[("streamType", "stdout")], ""),
            (&[("streamType", "stdin")], "line\n"),
        ];
        let got = node.env.timeout(limit, exchange(io, &streams)).await;
        let outcome = got.ok().map(|got| Outcome::from_json(got[0].as_bytes()));
        assert_eq!(
            outcome,
            ends.then_some(Outcome::Exited(0)),
            "{name} over SPDY"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn finished_exec_stays_connected_until_its_client_falls_silent() {
    let (node, api) = start_node().await;
    let path = "/exec/ns/a/c?command=true&output=1";
    let mut socket = websocket(&node, &api, path, "v5.channel.k8s.io").await;
    for _ in 0..4 {
        node.env.sleep(LINGER_TIMEOUT / 2).await;
        socket.send(Frame::Ping(Bytes::new())).await.unwrap();
    }
    node.env.sleep(2 * LINGER_TIMEOUT).await;
    assert!(socket.send(Frame::Ping(Bytes::new())).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_exec_sends_heartbeats() {
    let (node, api) = start_node().await;
    let path = "/exec/ns/a/c?command=sleep&command=70&output=1";
    let socket = websocket(&node, &api, path, "v5.channel.k8s.io").await;
    let frames: Vec<_> = socket.collect().await;
    assert_eq!(
        frames
            .iter()
            .flatten()
            .filter(|frame| frame.is_pong())
            .count(),
        3
    );
}
