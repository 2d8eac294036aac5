//! WebSockets and proxies, over real sockets on loopback.

use super::test_fixture::*;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::{SinkExt, StreamExt};
use http::{Request, Response};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_apiserver::{
    ApiServer, Identity,
    authentication::Authenticator,
    http::Body,
    nodes::{NodeAddress, NodeDialer, NodeStream},
};
use luthier_env::{Cancel, Env};
use luthier_pki::{CertificateAuthority, CertificateTemplate, ServerIdentity, TokenKey};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Error, Message, client::IntoClientRequest},
};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// Serves an application or a kubelet that echoes the request it received.
fn serve_echo(env: &Env, stream: NodeStream) {
    let echo = |request: Request<Incoming>| async move {
        let names = [
            "authorization",
            "cookie",
            "upgrade",
            "sec-websocket-protocol",
        ];
        let headers = names.iter().filter_map(|name| request.headers().get(*name));
        let mut text = format!("{} {}", request.method(), request.uri());
        text.extend(headers.map(|value| format!(" {}", value.to_str().unwrap())));
        let response = match request.uri().path() {
            "/teapot" => Response::builder().status(418),
            "/moved" => Response::builder().status(302).header("location", "/there"),
            "/length" => {
                text = format!("{:?}", request.headers().get("content-length"));
                Response::builder()
            }
            "/page" => {
                text = r#"<a href="/there">"#.into();
                Response::builder().header("content-type", "text/html")
            }
            _ => Response::builder(),
        };
        Ok::<_, Infallible>(response.body(Body::full(text)).unwrap())
    };
    let server = hyper::server::conn::http1::Builder::new();
    let connection = server.serve_connection(TokioIo::new(stream), service_fn(echo));
    env.spawn("echo", connection).detach();
}

#[derive(Debug)]
struct EchoAgent(Env);

#[async_trait::async_trait]
impl NodeDialer for EchoAgent {
    async fn dial(&self, _: &NodeAddress) -> std::io::Result<NodeStream> {
        let (near, far) = tokio::io::duplex(4096);
        serve_echo(&self.0, Box::new(far));
        Ok(Box::new(near))
    }
}

/// Starts an application and returns its port.
async fn application(env: &Env, secure: bool) -> u16 {
    let authority = CertificateAuthority::create(env, "unknown").unwrap();
    let shown = authority
        .issue(env, &CertificateTemplate::server("app", ["elsewhere"]))
        .unwrap();
    let shown = ServerIdentity::new(&shown).unwrap();
    let tls = luthier_pki::server_config(env, &shown, authority.certificate_pem()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let tasks = env.clone();
    let accept = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = tokio_rustls::TlsAcceptor::from(tls.clone());
            if secure {
                serve_echo(&tasks, Box::new(acceptor.accept(stream).await.unwrap()));
            } else {
                serve_echo(&tasks, Box::new(stream));
            }
        }
    };
    env.spawn("application", accept).detach();
    port
}

/// Starts a cluster on loopback with the node `n` and its pod `p`.
async fn cluster() -> (ApiServer, SocketAddr) {
    let env = Env::real();
    let tokens = Authenticator::new(Arc::new(TokenKey::generate().unwrap()))
        .with_token("admin", Identity::admin())
        .with_token("reader", Identity::new("reader"));
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
        .with_token_authenticator(tokens)
        .with_loopback_endpoints(true)
        .with_dialer(EchoAgent(env.clone()));
    let api = builder.build().await.unwrap();
    let addresses = json!([{"type": "InternalIP", "address": "127.0.0.1"}]);
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
    write(&api, "POST /api/v1/nodes", node).await;
    bound_pod(&api, "p").await;
    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}});
    write(&api, &format!("PATCH {PODS}/p/status"), status).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let served = api.clone();
    let serve = async move { served.serve(listener, None, Cancel::new()).await };
    env.spawn("serve", serve).detach();
    (api, address)
}

/// Opens a WebSocket as a browser does, with the token as a subprotocol; else returns the
/// rejection.
async fn connect(
    address: SocketAddr,
    path: &str,
    (token, protocol): (&str, &str),
    accept: &str,
) -> Result<WebSocketStream<TcpStream>, Box<Response<Option<Vec<u8>>>>> {
    let mut request = format!("ws://{address}{path}")
        .into_client_request()
        .unwrap();
    let token = URL_SAFE_NO_PAD.encode(token);
    let protocols = format!("base64url.bearer.authorization.k8s.io.{token},{protocol}");
    request
        .headers_mut()
        .insert("sec-websocket-protocol", protocols.parse().unwrap());
    request
        .headers_mut()
        .insert("accept", accept.parse().unwrap());
    let stream = TcpStream::connect(address).await.unwrap();
    match tokio_tungstenite::client_async(request, stream).await {
        Ok((socket, response)) => {
            assert_eq!(response.headers()["sec-websocket-protocol"], protocol);
            Ok(socket)
        }
        Err(Error::Http(response)) => Err(response),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn watch_over_websocket_sends_a_message_for_each_event_and_answers_pings() {
    let (_api, address) = cluster().await;
    let path = "/api/v1/namespaces?watch=1";
    let admin = ("admin", "any");
    let mut socket = connect(address, path, admin, "*/*").await.unwrap();
    for name in ["default", "kube-node-lease", "kube-public", "kube-system"] {
        let Message::Text(text) = socket.next().await.unwrap().unwrap() else {
            panic!("JSON is sent as text");
        };
        let event: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(event["object"]["metadata"]["name"], name);
    }
    socket.send(Message::Ping("x".into())).await.unwrap();
    assert_eq!(
        socket.next().await.unwrap().unwrap(),
        Message::Pong("x".into())
    );

    let mut socket = connect(address, path, admin, PROTOBUF).await.unwrap();
    let message = socket.next().await.unwrap().unwrap();
    assert!(message.is_binary() && message.into_data().starts_with(b"\x0a\x05ADDED\x12"));
}

#[tokio::test]
async fn logs_over_websocket_are_binary_or_base64_and_end_with_a_close_frame() {
    let (_api, address) = cluster().await;
    let path = format!("{PODS}/p/log");
    let log = "GET /containerLogs/default/p/c";
    let encoded = base64::engine::general_purpose::STANDARD.encode(log);
    for (protocol, wanted) in [
        ("binary.k8s.io", [Message::binary(""), Message::binary(log)]),
        (
            "base64.binary.k8s.io",
            [Message::text(""), Message::text(encoded)],
        ),
    ] {
        let socket = connect(address, &path, ("admin", protocol), "*/*")
            .await
            .unwrap();
        let got: Vec<Message> = socket.take(3).map(Result::unwrap).collect().await;
        assert_eq!(got[..2], wanted);
        assert!(got[2].is_close());
    }
    let refused = connect(address, &path, ("admin", "other"), "*/*").await;
    assert_eq!(refused.unwrap_err().status(), 400);
}

#[tokio::test]
async fn exec_over_websocket_needs_create_and_hides_the_token_from_the_node() {
    let (api, address) = cluster().await;
    let rbac = "POST /apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = json!([{"apiGroups": [""], "resources": ["*"], "verbs": ["get"]}]);
    write(
        &api,
        &format!("{rbac}/roles"),
        json!({"metadata": {"name": "r"}, "rules": rules}),
    )
    .await;
    let binding = json!({
        "metadata": {"name": "r"}, "roleRef": {"kind": "Role", "name": "r"},
        "subjects": [{"kind": "User", "name": "reader"}],
    });
    write(&api, &format!("{rbac}/rolebindings"), binding).await;
    let path = format!("{PODS}/p/exec?command=ls&stdout=1");
    let exec = async |token, protocol| {
        connect(address, &path, (token, protocol), "*/*")
            .await
            .unwrap_err()
    };
    assert_eq!(exec("reader", "channel.k8s.io").await.status(), 403);
    assert_eq!(exec("unknown", "channel.k8s.io").await.status(), 401);
    assert_eq!(exec("admin", "").await.status(), 401);

    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        (
            "sec-websocket-protocol",
            "base64url.bearer.authorization.k8s.io.YQ, channel.k8s.io",
        ),
    ];
    let echoed = send(&api, &format!("GET {path}"), &headers, "")
        .await
        .into_body();
    assert_eq!(
        echoed,
        "GET /exec/default/p/c?output=1&command=ls websocket channel.k8s.io"
    );
}

#[tokio::test]
async fn proxies_pass_on_requests_and_responses_and_rewrite_links() {
    let (api, _) = cluster().await;
    let env = &api.server().env;
    let (plain, secure) = (application(env, false).await, application(env, true).await);
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80}]}});
    write(&api, "POST /api/v1/namespaces/default/services", service).await;
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let slice = json!({
        "metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4", "ports": [{"name": "web", "port": plain}],
        "endpoints": [{"addresses": ["127.0.0.1"]}],
    });
    write(&api, &format!("POST {slices}"), slice).await;
    let service = "/api/v1/namespaces/default/services/s:80/proxy";
    assert_eq!(
        get(&api, &format!("{service}/")).await["code"],
        503,
        "the endpoint is no pod"
    );
    let pod = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let endpoints = json!({"endpoints": [{"addresses": ["127.0.0.1"], "targetRef": pod}]});
    write(&api, &format!("PATCH {slices}/s"), endpoints).await;

    let headers = [
        ("accept", "text/html"),
        ("authorization", "Bearer x"),
        ("cookie", "c=1"),
    ];
    for proxy in [
        &format!("{PODS}/p:{plain}/proxy"),
        &format!("{PODS}/https:p:{secure}/proxy"),
        service,
        "/api/v1/nodes/n/proxy",
    ] {
        let ask =
            async |method, rest| send(&api, &format!("{method} {proxy}{rest}"), &headers, "").await;
        for method in ["GET", "OPTIONS", "DELETE"] {
            for rest in ["/", "/dir/", "/a%20b%3F%2f", "/a//b", "/?x&y=%2F+&y"] {
                assert_eq!(
                    ask(method, rest).await.into_body(),
                    format!("{method} {rest} c=1")
                );
            }
        }
        assert_eq!(ask("POST", "?a=b").await.into_body(), "POST /?a=b c=1");
        let with_body = send(&api, &format!("GET {proxy}/length"), &[], "abc").await;
        assert_eq!(with_body.into_body(), r#"Some("3")"#);
        assert_eq!(ask("HEAD", "/").await.status(), 200);
        let teapot = ask("GET", "/teapot").await;
        assert_eq!(
            (teapot.status().as_u16(), &teapot.body()[..]),
            (418, &b"GET /teapot c=1"[..])
        );
        for (rest, code, location) in [("?a=b", 301, "/?a=b"), ("/moved", 302, "/there")] {
            let moved = ask("GET", rest).await;
            assert_eq!(moved.status(), code);
            assert_eq!(moved.headers()["location"], format!("{proxy}{location}"));
        }
        assert_eq!(
            ask("GET", "/page").await.into_body(),
            format!(r#"<a href="{proxy}/there">"#)
        );
    }
}

#[tokio::test]
async fn pod_proxy_rejects_a_loopback_address_that_is_not_the_nodes() {
    let (api, _) = cluster().await;
    let port = application(&api.server().env, false).await;
    write(&api, "DELETE /api/v1/nodes/n", json!({})).await;
    let refused = get(&api, &format!("{PODS}/p:{port}/proxy/")).await;
    assert_eq!(refused["message"], "address not allowed");
}

/// A kubelet that sends this text and then nothing. Without one, it never completes the handshake.
#[derive(Debug)]
struct FrozenAgent(Env, Option<String>);

#[async_trait::async_trait]
impl NodeDialer for FrozenAgent {
    async fn dial(&self, _: &NodeAddress) -> std::io::Result<NodeStream> {
        let Some(text) = self.1.clone() else {
            return std::future::pending().await;
        };
        let (near, mut far) = tokio::io::duplex(4096);
        let serve = async move {
            far.read_u8().await?;
            far.write_all(text.as_bytes()).await?;
            far.read_to_end(&mut Vec::new()).await
        };
        self.0.spawn("kubelet", serve).detach();
        Ok(Box::new(near))
    }
}

async fn with_frozen_node(sent: Option<String>) -> ApiServer {
    let env = Env::simulated(1);
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder
        .with_dialer(FrozenAgent(env, sent))
        .build()
        .await
        .unwrap();

    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
    let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
    write(&api, "POST /api/v1/nodes", node).await;
    bound_pod(&api, "p").await;
    api
}

#[tokio::test(start_paused = true)]
async fn proxied_page_is_passed_on_unchanged_while_four_others_are_unread() {
    const LINE: &str = "GET /api/v1/nodes/n/proxy/page";
    let page = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: 10\r\n\r\n<a href=/>";
    let api = with_frozen_node(Some(page.into())).await;

    let unread = futures::future::join_all((0..4).map(|_| open(&api, LINE, &[], ""))).await;
    assert_eq!(send(&api, LINE, &[], "").await.body(), "<a href=/>");

    drop(unread);
    assert_eq!(
        send(&api, LINE, &[], "").await.body(),
        "<a href=/api/v1/nodes/n/proxy/>"
    );
}

#[tokio::test(start_paused = true)]
async fn call_to_a_frozen_node_ends_unless_it_is_an_open_stream() {
    const LOG: &str = "namespaces/default/pods/p/log";
    const FOLLOW: &str = "namespaces/default/pods/p/log?follow=true";
    const EXEC: &str = "namespaces/default/pods/p/exec?command=a&stdout=1";
    const PROXY: &str = "nodes/n/proxy/metrics";
    let begun = |code: u16| Some(format!("HTTP/1.1 {code} \r\n\r\nfirst"));

    for (path, sent, seconds, part) in [
        (LOG, None, 15, "TLS handshake"),
        (EXEC, None, 15, "TLS handshake"),
        (PROXY, None, 15, "TLS handshake"),
        (FOLLOW, Some(String::new()), 30, "node n: no response"),
        (PROXY, Some(String::new()), 300, "no response"),
        (LOG, begun(500), 30, "first"),
        (LOG, begun(200), 60, "first\nerror: node n sent nothing"),
        (FOLLOW, begun(200), 1000, "still open"),
        (PROXY, begun(200), 1000, "still open"),
    ] {
        let api = with_frozen_node(sent).await;
        let env = &api.server().env;

        let start = env.now();
        let line = format!("GET /api/v1/{path}");
        let ended = env.timeout(Duration::from_secs(1000), send(&api, &line, &[], ""));
        let text = ended.await.map_or("still open".into(), Response::into_body);
        assert!(
            String::from_utf8_lossy(&text).contains(part),
            "{path}: {text:?}"
        );
        assert_eq!((env.now() - start).as_secs(), seconds, "{path}");
    }
}
