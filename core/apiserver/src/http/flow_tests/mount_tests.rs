//! The limits of a mounted service.

use super::*;
use crate::{ClientAddress, Mount};
use http_body_util::BodyStream;
use hyper::body::Incoming;

async fn serve(request: Request<Incoming>) -> Response<Body> {
    let ClientAddress(address) = *request.extensions().get().unwrap();
    Response::new(match request.uri().path() {
        "/m/hang" => std::future::pending().await,
        "/m/panic" => panic!("on purpose"),
        "/m/stream" => Body::stream(stream::pending()),
        "/m/echo" => Body::stream(BodyStream::new(request.into_body()).map(|frame| {
            match frame.map(Frame::into_data) {
                Ok(Ok(data)) => data,
                Ok(Err(trailers)) => format!("{:?}", trailers.trailers_ref()).into(),
                Err(_) => "broken".into(),
            }
        })),
        "/m/large" => Body::full(vec![0; 20 << 20]),
        _ => {
            let body = request.collect().await.unwrap().to_bytes();
            Body::full(format!("{} bytes from {address}", body.len()))
        }
    })
}

/// Sends the first `sent` of `declared` bytes to the service, from 192.0.2.`host`.
async fn post(
    server: &Arc<Router>,
    host: u8,
    path: &str,
    header: &str,
    [sent, declared]: [usize; 2],
) -> DuplexStream {
    let headers = format!("{header}\r\nContent-Length: {declared}");
    let mut stream = begin(server, host, path, &headers).await;
    stream.write_all(&vec![0; sent]).await.unwrap();
    stream
}

/// Sends the head of a request. The service at `/buffered` gets whole bodies.
async fn begin(server: &Arc<Router>, host: u8, path: &str, headers: &str) -> DuplexStream {
    let buffered = Mount::new("/buffered", |request, _| serve(request).boxed());
    let buffered = buffered.with_buffered_bodies();
    let mount = Mount::new("/m", |request, _| serve(request).boxed())
        .with_user(|head| head.headers.get("cookie").map(|_| Identity::new("ann")));
    let limited = Mount::new("/limited", |request, _| serve(request).boxed())
        .with_timeout(Duration::from_secs(90))
        .with_max_body_bytes(2);
    let peer = Peer {
        address: Some([192, 0, 2, host].into()),
        ..peer(server)
    };
    let (mut near, far) = tokio::io::duplex(64 << 10);
    let work = converse(peer, Box::new(far), [limited, mount, buffered].into());
    server.cx.env.spawn("connection", work).detach();

    let head = format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n");
    near.write_all(head.as_bytes()).await.unwrap();
    near
}

async fn expect(stream: &mut DuplexStream, part: &str) {
    let mut start = vec![0; 1024];
    let read = stream.read(&mut start).await.unwrap();
    let start = String::from_utf8_lossy(&start[..read]);
    assert!(start.contains(part), "no {part:?} in {start}");
}

const UNKNOWN: &str = "Authorization: Bearer unknown";
const CHUNKED: &str = "Transfer-Encoding: chunked";

#[tokio::test(start_paused = true)]
async fn mounted_request_is_limited_in_size_and_time() {
    let (_api, server) = start().await;
    for (path, bytes, part, seconds) in [
        ("/m", [0, 0], "0 bytes from 192.0.2.1", 0),
        ("/m", [3 << 20; 2], "3145728 bytes from", 0),
        ("/m", [0, 4 << 20], "1.1 413", 0),
        ("/m", [1, 2], "1.1 408", 60),
        ("/buffered", [3 << 20; 2], "3145728 bytes from", 0),
        ("/buffered", [0, 4 << 20], "1.1 413", 0),
        ("/buffered", [1, 2], "1.1 408", 60),
        ("/m/echo", [1, 2], "1.1 200", 0),
        ("/m/hang", [1, 1], "1.1 504", 60),
        ("/m/hang", [0, 0], "1.1 504", 60),
        ("/m/panic", [1, 1], "1.1 500", 0),
    ] {
        let start = server.cx.env.now();
        expect(&mut post(&server, 1, path, UNKNOWN, bytes).await, part).await;
        assert_eq!((server.cx.env.now() - start).as_secs(), seconds, "{part}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_bodies_without_credentials_hold_back_only_their_address() {
    let (_api, server) = start().await;
    let mut stalled = Vec::new();
    for _ in 0..23 {
        stalled.push(post(&server, 1, "/m", UNKNOWN, [2 << 20, 3 << 20]).await);
    }
    for (host, header, part) in [
        (1, UNKNOWN, "1.1 429"),
        (2, UNKNOWN, "1.1 200"),
        (1, "Authorization: Bearer a", "1.1 200"),
        (1, "Cookie: session", "1.1 200"),
    ] {
        expect(
            &mut post(&server, host, "/m", header, [3 << 20; 2]).await,
            part,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn mounted_responses_count_as_streams_and_unread_bytes_of_their_user() {
    const USER: &str = "Authorization: Bearer a";
    let (_api, server) = start().await;
    let account = server.flow.account(&master("a"));
    let mut open = Vec::new();
    for path in ["/m/stream", "/m/large", "/m/large", "/m/large"] {
        let mut stream = post(&server, 1, path, USER, [0, 0]).await;
        expect(&mut stream, "1.1 200").await;
        open.push(stream);
    }
    assert!(!account.has_room_to_send());

    open.truncate(1);
    server.cx.env.sleep(Duration::from_secs(600)).await;
    let free = Vec::from_iter(std::iter::from_fn(|| account.open_stream().ok()));
    assert_eq!(free.len(), MAX_STREAMS - 1);
}

#[tokio::test(start_paused = true)]
async fn duplex_request_outlasts_the_limits_on_size_and_time() {
    let (_api, server) = start().await;
    let chunk = format!("200\r\n{}\r\n", "x".repeat(0x200));
    for (chunks, end, echo) in [
        (7000, "0\r\nsum: seven\r\n\r\n", "seven"),
        (1, "no size\r\n", "broken"),
    ] {
        let mut stream = begin(&server, 1, "/m/echo", CHUNKED).await;
        expect(&mut stream, "1.1 200").await;
        server.cx.env.sleep(Duration::from_secs(600)).await;

        for _ in 0..chunks {
            stream.write_all(chunk.as_bytes()).await.unwrap();
            expect(&mut stream, &chunk).await;
        }
        stream.write_all(end.as_bytes()).await.unwrap();
        expect(&mut stream, echo).await;
    }
}

#[tokio::test(start_paused = true)]
async fn body_without_a_length_is_limited_until_the_response() {
    let (_api, server) = start().await;
    for (bytes, part) in [(3 << 20, "3145728 bytes from"), (4 << 20, "1.1 413")] {
        let mut stream = begin(&server, 1, "/m", CHUNKED).await;
        let body = format!("{bytes:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(bytes));
        stream.write_all(body.as_bytes()).await.unwrap();
        expect(&mut stream, part).await;
    }
}

#[tokio::test(start_paused = true)]
async fn authenticated_caller_has_only_the_limits_that_the_mount_sets() {
    const USER: &str = "Authorization: Bearer a";
    const LARGE_BYTES: usize = 50 << 20;
    let (_api, server) = start().await;

    let mut slow = post(&server, 1, "/m", USER, [LARGE_BYTES - 1, LARGE_BYTES]).await;
    server.cx.env.sleep(Duration::from_secs(600)).await;
    slow.write_all(&[0]).await.unwrap();
    expect(&mut slow, &format!("{LARGE_BYTES} bytes from")).await;

    for (path, bytes, part, seconds) in [
        ("/limited", [0, 3], "1.1 413", 0),
        ("/limited", [1, 2], "1.1 408", 90),
        ("/buffered", [0, 4 << 20], "1.1 413", 0),
        ("/buffered", [1, 2], "1.1 408", 60),
    ] {
        let start = server.cx.env.now();
        expect(&mut post(&server, 1, path, USER, bytes).await, part).await;
        assert_eq!((server.cx.env.now() - start).as_secs(), seconds, "{path}");
    }
}
