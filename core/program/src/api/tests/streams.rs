//! Logs and WebSockets.

use super::fixture::Fleet;
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, client::IntoClientRequest},
};

async fn open(fleet: &Fleet, token: &str, request: &str) -> WebSocketStream<TcpStream> {
    let url = format!("ws://localhost/v1/works/web/stream?request=%22{request}%22");
    let mut request = url.into_client_request().unwrap();
    let bearer = format!("Bearer {token}").try_into().unwrap();
    request.headers_mut().insert("authorization", bearer);
    let opened = tokio_tungstenite::client_async(request, fleet.socket().await);
    opened.await.unwrap().0
}

/// Returns the rest of the output, with the code and the reason of the close.
async fn rest(
    socket: &mut (impl futures::Stream<Item = Message> + Unpin),
) -> (Vec<u8>, u16, String) {
    let mut output = vec![];
    loop {
        match socket.next().await.unwrap() {
            Message::Close(Some(frame)) => {
                return (output, frame.code.into(), frame.reason.to_string());
            }
            message => output.extend(message.into_data()),
        }
    }
}

#[tokio::test]
async fn websocket_passes_all_bytes_and_its_code_tells_an_end_from_a_failure() {
    let fleet = Fleet::start().await;
    fleet.run("web", "dust").await;
    let input = Vec::from_iter((0..2_000_000_u32).map(|it| (it % 251) as u8));

    for (request, expected) in [("echo", 1000), ("break", 1011)] {
        let (mut outgoing, incoming) = open(&fleet, &fleet.token, request).await.split();
        let send = async {
            for chunk in input.chunks(100_000).chain([&[][..]]) {
                outgoing
                    .send(Message::binary(chunk.to_vec()))
                    .await
                    .unwrap();
            }
        };
        let mut incoming = incoming.map(Result::unwrap);
        let ((), (output, code, reason)) = futures::join!(send, rest(&mut incoming));

        assert_eq!(code, expected, "{reason}");
        assert!(code != 1000 || output == input);
    }
}

#[tokio::test]
async fn websocket_is_closed_with_1009_after_an_oversized_message() {
    let fleet = Fleet::start().await;
    fleet.run("web", "dust").await;
    let mut socket = open(&fleet, &fleet.token, "echo").await;

    socket
        .send(Message::binary(vec![0; 8 << 20]))
        .await
        .unwrap();

    let (_, code, reason) = rest(&mut socket.map(Result::unwrap)).await;
    assert_eq!(code, 1009, "{reason}");
}

#[tokio::test]
async fn websocket_ends_when_its_token_is_revoked() {
    let fleet = Fleet::start().await;
    fleet.run("blue--web", "dust").await;
    let blue = fleet.tenant("blue").await;
    let socket = open(&fleet, &blue, "echo").await;

    fleet.server.revoke_token(&blue).await.unwrap();

    let (_, code, reason) = rest(&mut socket.map(Result::unwrap)).await;
    assert!(
        code == 1011 && reason.contains("revoked"),
        "{code} {reason}"
    );
}

#[tokio::test]
async fn log_is_served_as_text_that_a_browser_does_not_interpret() {
    let fleet = Fleet::start().await;
    fleet.run("web", "<script>").await;

    let log = fleet
        .call("GET /v1/works/web/logs?tail=5", Value::Null)
        .await;

    assert_eq!(log.headers["content-type"], "text/plain; charset=utf-8");
    assert_eq!(log.headers["x-content-type-options"], "nosniff");
    assert_eq!(log.text().await, "<script>");
}
