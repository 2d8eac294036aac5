//! `Failover` against scripted HTTP servers on loopback.

use super::Failover;
use futures::AsyncReadExt as _;
use http::Request;
use kube::{Client, Config};
use luthier_env::{Env, error_chain};
use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpSocket},
};

const COMPLETE: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok";
const UNFINISHED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";

/// Starts a server that sends `response` and keeps its connections open. Returns its URL, and the
/// count of requests for `/work`.
async fn server(response: &'static str) -> (String, Arc<AtomicU32>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (env, count) = (Env::real(), Arc::new(AtomicU32::new(0)));
    let (inner, seen) = (env.clone(), count.clone());
    let accept = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut lines, seen) = (BufReader::new(stream).lines(), seen.clone());
            let respond = async move {
                while let Ok(Some(line)) = lines.next_line().await {
                    seen.fetch_add(line.contains(" /work").into(), Relaxed);
                    if line.is_empty() {
                        let _ = lines.get_mut().write_all(response.as_bytes()).await;
                    }
                }
            };
            inner.spawn("connection", respond).detach();
        }
    };
    env.spawn("server", accept).detach();
    (url, count)
}

fn client(servers: [String; 2]) -> Client {
    let mut config = Config::new(servers[0].parse().unwrap());
    config.root_cert = Some(vec![]);
    Failover::new(&Env::real(), config, &servers, None)
        .unwrap()
        .client()
}

#[tokio::test]
async fn write_that_got_no_connection_goes_to_the_next_server() {
    luthier_lab::pace_clock!();
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (live, received) = server(COMPLETE).await;
    let client = client([format!("http://{}", closed.local_addr().unwrap()), live]);
    let write = Request::post("/work").body(vec![]).unwrap();
    assert_eq!(client.request_text(write).await.unwrap(), "ok");
    assert_eq!(received.load(Relaxed), 1);
}

#[tokio::test]
async fn of_the_requests_to_a_silent_server_only_the_read_is_sent_again() {
    luthier_lab::pace_clock!();
    let ((silent, first), (live, second)) = (server("").await, server(COMPLETE).await);
    let client = client([silent, live]);
    let send = |request: http::request::Builder| client.request_text(request.body(vec![]).unwrap());
    let (read, write, exec) = tokio::join!(
        send(Request::get("/work")),
        send(Request::post("/work")),
        send(Request::get("/work").header("upgrade", "websocket")),
    );
    assert_eq!(read.unwrap(), "ok");
    for error in [write, exec].map(|sent| error_chain(&sent.unwrap_err())) {
        assert!(error.contains("may have been applied"), "{error}");
    }
    assert_eq!((first.load(Relaxed), second.load(Relaxed)), (3, 1));
}

#[tokio::test]
async fn watch_on_an_abandoned_server_ends_with_an_error() {
    luthier_lab::pace_clock!();
    let client = client([server(UNFINISHED).await.0, server(COMPLETE).await.0]);
    let watch = Request::get("/work?watch=true").body(vec![]).unwrap();
    let mut body = Box::pin(client.request_stream(watch).await.unwrap());
    let error = error_chain(&body.read_to_end(&mut vec![]).await.unwrap_err());
    assert!(error.contains("stopped responding"), "{error}");
}
