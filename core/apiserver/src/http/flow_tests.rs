//! Deadlines, flow control and the life of connections, in virtual time.

mod mount_tests;

use super::{
    Body, Router,
    connection::Activity,
    execute::catch_panic,
    flow::{FREE_NODE_STREAMS, Flow, MAX_RELAYS, MAX_STREAMS, MAX_WORKING_BYTES},
    handle::Peer,
    serve::converse,
};
use crate::{AdmissionHook, ApiServer, plugins::authentication::Authenticator, request::Identity};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::ConfigMap;
use luthier_env::{Env, Task};
use luthier_store::MemoryStore;
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const OBJECT: &str = r#"{"metadata":{"generateName":"a"}}"#;

fn master(name: &str) -> Identity {
    Identity::new(name).group("system:masters")
}

/// Returns a server whose users `a` and `b` have their names as tokens.
async fn start() -> (ApiServer, Arc<Router>) {
    let env = Env::simulated(1);
    let key = Arc::new(luthier_pki::TokenKey::generate().unwrap());
    let tokens = Authenticator::new(key)
        .with_token("a", master("a"))
        .with_token("b", master("b"));
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder
        .with_token_authenticator(tokens)
        .build()
        .await
        .unwrap();
    let server = api.router().clone();
    (api, server)
}

fn peer(server: &Arc<Router>) -> Peer {
    Peer {
        router: server.clone(),
        identity: None,
        certificate: None,
        holder: Default::default(),
        address: Some([127, 0, 0, 1].into()),
        closing: server.cx.closing.clone(),
    }
}

/// Starts a request as if from a socket. A body that `stalls` never ends.
fn send(
    server: &Arc<Router>,
    user: &str,
    line: &str,
    body: Bytes,
    stalls: bool,
) -> Task<Response<Body>> {
    let (method, path) = line.split_once(' ').unwrap();
    let rest = stream::pending().take(usize::from(stalls));
    let frames = stream::iter([Ok::<_, Infallible>(Frame::data(body))]).chain(rest);
    let request = Request::builder().method(method).uri(path);
    let request = request.header("authorization", format!("Bearer {user}"));
    let request = request.body(StreamBody::new(frames)).unwrap();
    let work = Arc::new(peer(server)).handle(request);
    server
        .cx
        .env
        .spawn("request", work.map(|(response, _)| response))
}

/// Returns the code of a request, and the seconds that it took.
async fn timed(server: &Arc<Router>, user: &str, line: &str, stalls: bool) -> (u16, u64) {
    let start = server.cx.env.now();
    let response = send(server, user, line, OBJECT.into(), stalls)
        .await
        .unwrap();
    (
        response.status().as_u16(),
        (server.cx.env.now() - start).as_secs(),
    )
}

#[tokio::test(start_paused = true)]
async fn stalled_body_is_rejected_with_408_at_its_timeout() {
    let (_api, server) = start().await;
    for (query, seconds) in [
        ("", 60),
        ("?timeout=3s", 3),
        ("?timeout=1h", 60),
        ("?timeout=0s", 60),
    ] {
        let line = format!("POST {MAPS}{query}");
        assert_eq!(
            timed(&server, "a", &line, true).await,
            (408, seconds),
            "{query}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn watch_is_exempt_from_the_request_timeout() {
    let (_api, server) = start().await;
    let line = format!("GET {MAPS}?watch=1&timeout=1s&timeoutSeconds=200");
    let start = server.cx.env.now();
    let watch = send(&server, "a", &line, Bytes::new(), false);
    watch.await.unwrap().collect().await.unwrap();
    assert_eq!((server.cx.env.now() - start).as_secs(), 200);
}

#[tokio::test(start_paused = true)]
async fn large_bodies_in_flight_get_429_and_other_requests_go_on() {
    let (_api, server) = start().await;
    let line = format!("POST {MAPS}");
    let large = Bytes::from(vec![b' '; 2 << 20]);
    let flood: Vec<_> = (0..100)
        .map(|_| send(&server, "a", &line, large.clone(), true))
        .collect();
    server.cx.env.sleep(Duration::from_secs(1)).await;
    assert_eq!(timed(&server, "a", &line, false).await, (201, 0));
    let padded = [&large[..], OBJECT.as_bytes()].concat();
    let other = send(&server, "b", &line, padded.into(), false)
        .await
        .unwrap();
    assert_eq!(other.status(), 201);
    let rejected: Vec<_> = flood
        .into_iter()
        .filter_map(|task| task.now_or_never()?.ok())
        .collect();
    assert_eq!(rejected.len(), 100 - 23);
    assert_eq!(rejected[0].status(), 429);
    assert_eq!(rejected[0].headers()["retry-after"], "1");
}

#[tokio::test(start_paused = true)]
async fn tenants_share_an_account_and_cannot_take_the_memory_of_nodes_or_masters() {
    let (_api, server) = start().await;
    let reserve = async |user, bytes| {
        server
            .flow
            .account(&user)
            .reserve(&server.cx.env, bytes, Duration::from_secs(1))
            .await
    };
    let robot = |name: &str| Identity::new(format!("system:serviceaccount:{name}"));
    let mut held = Vec::new();
    for (user, bytes, fits) in [
        (robot("x:1"), MAX_WORKING_BYTES, true),
        (robot("x:2"), MAX_WORKING_BYTES, true),
        (robot("x:3"), 1 << 20, false),
        (robot("x:3"), 32 << 10, true),
        (robot("y:1"), MAX_WORKING_BYTES, true),
        (robot("y:2"), MAX_WORKING_BYTES, true),
        (robot("z:1"), 1 << 20, false),
        (robot("kube-system:1"), 1 << 20, true),
        (
            Identity::new("system:node:n").group("system:nodes"),
            1 << 20,
            true,
        ),
    ] {
        let reserved = reserve(user.clone(), bytes).await;
        assert_eq!(
            reserved.as_ref().err().map(|status| status.code),
            (!fits).then_some(429),
            "{user:?}"
        );
        held.push(reserved);
    }
}

#[tokio::test(start_paused = true)]
async fn watch_past_the_limit_on_streams_gets_429() {
    let (_api, server) = start().await;
    let account = server.flow.account(&master("a"));
    let _held: Vec<_> = (1..MAX_STREAMS)
        .map(|_| account.open_stream().unwrap())
        .collect();
    let line = format!("GET {MAPS}?watch=1");
    let last = send(&server, "a", &line, Bytes::new(), false)
        .await
        .unwrap();
    assert_eq!(timed(&server, "a", &line, false).await, (429, 0));
    drop(last);
    assert_eq!(timed(&server, "a", &line, false).await, (200, 0));
}

#[test]
fn each_of_5000_nodes_gets_its_watches_and_a_greedy_one_is_refused() {
    let flow = Flow::default();
    let node = |n| flow.account(&Identity::new(format!("system:node:{n}")).group("system:nodes"));
    let open = |i| node(i / 10).open_stream().unwrap();
    let _held = Vec::from_iter((0..50_000).map(open));

    let greedy = node(5000);
    let granted = Vec::from_iter(std::iter::from_fn(|| greedy.open_stream().ok()));
    assert_eq!(granted.len(), FREE_NODE_STREAMS);
}

#[tokio::test(start_paused = true)]
async fn log_past_the_limit_on_relays_gets_429_and_a_watch_does_not() {
    let (_api, server) = start().await;
    let account = server.flow.account(&master("a"));
    let mut held = Vec::from_iter((0..MAX_RELAYS).map(|_| account.open_relay().unwrap()));
    let log = "GET /api/v1/namespaces/default/pods/absent/log";
    let watch = format!("GET {MAPS}?watch=1");
    assert_eq!(timed(&server, "a", log, false).await, (429, 0));
    assert_eq!(timed(&server, "a", &watch, false).await, (200, 0));
    assert_eq!(timed(&server, "b", log, false).await, (404, 0));

    held.pop();
    assert_eq!(timed(&server, "a", log, false).await, (404, 0));
}

#[tokio::test(start_paused = true)]
async fn disconnect_ends_a_dry_run_and_not_a_write() {
    let env = Env::simulated(1);
    let running = Arc::new(());
    let counter = Arc::downgrade(&running);
    let hook = AdmissionHook::validating_async::<ConfigMap, _>(move |_| {
        let counted = counter.upgrade();
        async move {
            let _counted = counted;
            std::future::pending().await
        }
    });
    let key = Arc::new(luthier_pki::TokenKey::generate().unwrap());
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
        .with_token_authenticator(Authenticator::new(key).with_token("a", master("a")))
        .add_hook(hook);
    let api = builder.build().await.unwrap();

    for (query, left) in [("?dryRun=All", 0), ("", 1)] {
        let line = format!("POST {MAPS}{query}");
        let request = send(api.router(), "a", &line, OBJECT.into(), false);
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&running), 2, "{query}");

        request.abort();
        env.sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&running), 1 + left, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn watches_with_large_urls_get_429_before_the_limit_on_streams() {
    let (_api, server) = start().await;
    let line = format!("GET {MAPS}?watch=1{}", "&a".repeat(30_000));
    let mut open = Vec::new();
    for _ in 0..13 {
        open.push(
            send(&server, "a", &line, Bytes::new(), false)
                .await
                .unwrap(),
        );
    }
    assert_eq!(open[11].status(), 200);
    assert_eq!(open[12].status(), 429);

    drop(open);
    assert_eq!(timed(&server, "a", &line, false).await, (200, 0));
}

#[tokio::test]
async fn panic_is_reported_as_500() {
    let status = catch_panic::<()>(async { panic!("on purpose") })
        .await
        .unwrap_err();
    assert_eq!(status.code, 500);
    assert!(status.message.contains("panic") && !status.message.contains("on purpose"));
}

async fn connect(server: &Arc<Router>, sent: &[u8]) -> (DuplexStream, Task<()>) {
    let (mut near, far) = tokio::io::duplex(16 << 10);
    let work = converse(peer(server), Box::new(far), [].into());
    let task = server.cx.env.spawn("connection", work);
    near.write_all(sent).await.unwrap();
    (near, task)
}

fn get(user: &str, path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {user}\r\n\r\n").into_bytes()
}

#[tokio::test(start_paused = true)]
async fn silent_stalled_and_idle_connections_are_closed() {
    let (_api, server) = start().await;
    let watch = get("a", &format!("{MAPS}?watch=1&timeoutSeconds=1000"));
    for (sent, seconds) in [
        (&b""[..], 30),
        (b"GET /livez HTTP/1.1\r\nHost:", 30),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0", 30),
        (&get("a", "/livez"), 90),
        (&watch, 1090),
    ] {
        let start = server.cx.env.now();
        let (mut stream, _task) = connect(&server, sent).await;
        stream.read_to_end(&mut Vec::new()).await.unwrap();
        let took = (server.cx.env.now() - start).as_secs();
        assert!(
            took.abs_diff(seconds) <= 1,
            "{}: {took}",
            sent.escape_ascii()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unread_responses_hold_back_their_user_until_their_connections_are_closed() {
    let (_api, server) = start().await;
    let data = "x".repeat(1_000_000);
    let object = format!(r#"{{"metadata":{{"name":"large"}},"data":{{"a":"{data}"}}}}"#);
    send(&server, "a", &format!("POST {MAPS}"), object.into(), false)
        .await
        .unwrap();
    let mut unread = Vec::new();
    for _ in 0..51 {
        unread.push(connect(&server, &get("a", &format!("{MAPS}?watch=1"))).await);
    }
    server.cx.env.sleep(Duration::from_millis(1)).await;
    let line = format!("GET {MAPS}/large");
    assert_eq!(timed(&server, "b", &line, false).await, (200, 0));
    assert_eq!(timed(&server, "a", &line, false).await, (200, 3));
    server.cx.env.sleep(Duration::from_secs(302)).await;
    assert!(
        unread
            .into_iter()
            .all(|(_stream, task)| task.now_or_never().is_some())
    );
}

#[tokio::test(start_paused = true)]
async fn errors_in_a_connections_buffer_count_until_they_are_sent() {
    let (_api, server) = start().await;
    let activity = Arc::new(Activity::default());
    let line = format!("GET /{}", "a".repeat(60_000));
    let account = server
        .flow
        .account_at(&Identity::anonymous(), peer(&server).address);
    let error = send(&server, "", &line, Bytes::new(), false).await.unwrap();
    let error = error.map(|body| body.whole().unwrap().clone());

    let mut buffered = Vec::new();
    for _ in 0..600 {
        let handled = (error.clone().map(Body::full), Some(account.clone()));
        buffered.push(activity.begin().respond(handled).frame().await);
    }
    assert_eq!(timed(&server, "", &line, false).await, (429, 0));
    assert_eq!(timed(&server, "", "GET /livez", false).await, (200, 0));

    drop(buffered);
    assert_eq!(timed(&server, "", &line, false).await, (403, 0));
}

#[tokio::test(start_paused = true)]
async fn http2_connection_with_a_watch_delivers_small_and_large_responses_at_once() {
    let (_api, server) = start().await;
    let env = &server.cx.env;
    let (stream, _task) = connect(&server, b"").await;
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut client, connection) = handshake.await.unwrap();
    env.spawn("client", connection).detach();
    let mut request = async |method: &str, query: &str, body: String| {
        let request = Request::builder()
            .method(method)
            .uri(format!("http://x{MAPS}{query}"))
            .header("authorization", "Bearer a")
            .header("content-type", "application/json");
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        client.ready().await.unwrap();
        let response = client.send_request(request).await.unwrap();
        assert!(response.status().is_success(), "{response:?}");
        response.into_body()
    };

    let mut watch = request("GET", "?watch=1", String::new()).await;
    let started_at = env.now();
    for bytes in [1, 10_000, 300_000] {
        let data = "x".repeat(bytes);
        let object = format!(r#"{{"metadata":{{"name":"a{bytes}"}},"data":{{"a":"{data}"}}}}"#);
        let created = request("POST", "", object).await.collect().await.unwrap();
        let created: ConfigMap = serde_json::from_slice(&created.to_bytes()).unwrap();
        assert_eq!(created.data.unwrap()["a"], data);

        let name = format!(r#""name":"a{bytes}""#);
        let mut events = String::new();
        while !(events.ends_with('\n') && events.contains(&name)) {
            let frame = watch.frame().await.unwrap().unwrap();
            events += str::from_utf8(frame.data_ref().unwrap()).unwrap();
        }
    }
    // Output that was left behind would leave only with the watchdog's next check.
    assert!(env.now() - started_at < Duration::from_millis(900));
}
