//! Deadlines, flow control and the life of connections, in virtual time.

use super::{
    Body,
    execute::catch_panic,
    flow::{Lane, MAX_QUEUED, MAX_STREAMS, USER_SEATS},
    handle,
    serve::converse,
};
use crate::{ApiServer, Identity, authentication::Authenticator, server::Server};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use luthier_env::{Env, Task};
use luthier_store::MemoryStore;
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const OBJECT: &str = r#"{"metadata":{"generateName":"a"}}"#;

fn master(name: &str) -> Identity {
    Identity::new(name).group("system:masters")
}

/// Returns a server whose users `a` and `b` have their names as tokens.
async fn start() -> (ApiServer, Arc<Server>) {
    let env = Env::simulated(1);
    let key = Arc::new(luthier_pki::TokenKey::generate().unwrap());
    let tokens = Authenticator::new(key)
        .with_token("a", master("a"))
        .with_token("b", master("b"));
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder.with_authenticator(tokens).build().await.unwrap();
    let server = api.server().clone();
    (api, server)
}

/// Starts a request as if from a socket. A body that `stalls` never ends.
fn send(
    server: &Arc<Server>,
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
    let work = handle(server.clone(), request, None, None, server.closing.clone());
    server.env.spawn("request", work.boxed())
}

/// Returns the code of a request, and the seconds that it took.
async fn timed(server: &Arc<Server>, user: &str, line: &str, stalls: bool) -> (u16, u64) {
    let start = server.env.now();
    let response = send(server, user, line, OBJECT.into(), stalls)
        .await
        .unwrap();
    (
        response.status().as_u16(),
        (server.env.now() - start).as_secs(),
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
    let (start, watch) = (
        server.env.now(),
        send(&server, "a", &line, Bytes::new(), false),
    );
    watch.await.unwrap().collect().await.unwrap();
    assert_eq!((server.env.now() - start).as_secs(), 200);
}

#[tokio::test(start_paused = true)]
async fn large_bodies_in_flight_get_429_and_other_requests_go_on() {
    let (_api, server) = start().await;
    let (line, large) = (format!("POST {MAPS}"), Bytes::from(vec![b' '; 2 << 20]));
    let flood: Vec<_> = (0..100)
        .map(|_| send(&server, "a", &line, large.clone(), true))
        .collect();
    server.env.sleep(Duration::from_secs(1)).await;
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
async fn user_without_seats_gets_429_while_others_leases_and_health_go_on() {
    let (_api, server) = start().await;
    let account = server.flow.account(&master("a"));
    let mut held = Vec::new();
    for lane in [Lane::Read, Lane::Read, Lane::Write, Lane::Write] {
        held.push(account.take_seats(lane, USER_SEATS / 2).await.unwrap());
    }
    for (user, line, expected) in [
        ("a", format!("POST {MAPS}"), (429, 15)),
        ("a", format!("GET {MAPS}?timeout=2s"), (429, 2)),
        ("a", format!("POST {LEASES}"), (201, 0)),
        ("a", "GET /livez".to_owned(), (200, 0)),
        ("b", format!("POST {MAPS}"), (201, 0)),
    ] {
        assert_eq!(
            timed(&server, user, &line, false).await,
            expected,
            "{user} {line}"
        );
    }
    let line = format!("GET {MAPS}");
    let queued: Vec<_> = (0..=MAX_QUEUED)
        .map(|_| send(&server, "a", &line, Bytes::new(), false))
        .collect();
    server.env.sleep(Duration::from_secs(1)).await;
    drop(held);
    let responses = futures::future::try_join_all(queued).await.unwrap();
    assert_eq!(
        responses.iter().filter(|r| r.status() == 200).count(),
        MAX_QUEUED
    );
    assert_eq!(responses.iter().filter(|r| r.status() == 429).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn tenants_share_an_account_and_cannot_take_the_seats_of_nodes_or_masters() {
    let (_api, server) = start().await;
    let account = |user: Identity| server.flow.account(&user);
    let robot = |name: &str| account(Identity::new(format!("system:serviceaccount:{name}")));
    let mut held = Vec::new();
    for name in ["x:1", "x:2", "y:1", "y:2"] {
        held.push(
            robot(name)
                .take_seats(Lane::Write, USER_SEATS / 2)
                .await
                .unwrap(),
        );
    }
    assert!(Arc::ptr_eq(&robot("x:1"), &robot("x:3")));
    let node = account(Identity::new("system:node:n").group("system:nodes"));
    for (account, has_seat) in [
        (robot("z:1"), false),
        (robot("kube-system:1"), true),
        (node, true),
    ] {
        assert_eq!(
            account.take_seats(Lane::Write, 1).now_or_never().is_some(),
            has_seat
        );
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

#[tokio::test]
async fn panic_is_reported_as_500() {
    let status = catch_panic::<()>(async { panic!("on purpose") })
        .await
        .unwrap_err();
    assert_eq!(status.code, 500);
    assert!(status.message.contains("panic") && !status.message.contains("on purpose"));
}

async fn connect(server: &Arc<Server>, sent: &[u8]) -> (DuplexStream, Task<()>) {
    let (mut near, far) = tokio::io::duplex(16 << 10);
    let work = converse(server.clone(), far, None, [].into(), server.closing.clone());
    let task = server.env.spawn("connection", work);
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
        let start = server.env.now();
        let (mut stream, _task) = connect(&server, sent).await;
        stream.read_to_end(&mut Vec::new()).await.unwrap();
        let took = (server.env.now() - start).as_secs();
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
    server.env.sleep(Duration::from_millis(1)).await;
    let line = format!("GET {MAPS}/large");
    assert_eq!(timed(&server, "b", &line, false).await, (200, 0));
    assert_eq!(timed(&server, "a", &line, false).await, (200, 3));
    server.env.sleep(Duration::from_secs(302)).await;
    assert!(
        unread
            .into_iter()
            .all(|(_stream, task)| task.now_or_never().is_some())
    );
}
