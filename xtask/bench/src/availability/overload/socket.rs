//! The WebSockets (RFC 6455) of exec, attach and port-forward. Their output is not decoded.

use crate::{Outcome, availability::client::Client};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use std::future::pending;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    task::yield_now,
};

const CHUNK_BYTES: usize = 64 << 10;

/// Returns a binary message of `bytes`, 64 KiB or more, for channel 0: stdin, or the first port.
pub(super) fn message(bytes: usize) -> Bytes {
    let mut frame = vec![0x82, 0xff];
    frame.extend((bytes as u64).to_be_bytes());
    // The mask, the channel and the data are all zeros.
    frame.resize(frame.len() + 4 + bytes, 0);
    frame.into()
}

/// Requests an upgrade on a new connection.
pub(super) async fn open(
    client: &Client,
    host: usize,
    token: &str,
    path: &str,
) -> Outcome<Response<Incoming>> {
    let stream = TokioIo::new(client.handshake(host).await?);
    let (mut link, connection) = http1::handshake::<_, Empty<Bytes>>(stream).await?;
    client
        .env
        .spawn("connection", connection.with_upgrades())
        .detach();

    let request = Request::get(path)
        .header("host", "kubernetes")
        .header("authorization", format!("Bearer {token}"))
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
        .header("sec-websocket-protocol", "v4.channel.k8s.io");
    Ok(link.send_request(request.body(Empty::new())?).await?)
}

/// Repeats `message` until `wanted` bytes have been read or the output ends, and returns the number
/// read. Without `wanted`, reads nothing and ends only by an error.
pub(super) async fn exchange(
    response: Response<Incoming>,
    message: &[u8],
    wanted: Option<u64>,
) -> Outcome<u64> {
    let socket = TokioIo::new(hyper::upgrade::on(response).await?);
    let (mut output, mut input) = io::split(socket);

    // Both directions yield, or the first busy one would use up the budget of the whole task.
    let write = async {
        for chunk in message.chunks(CHUNK_BYTES).cycle() {
            input.write_all(chunk).await?;
            yield_now().await;
        }
        pending().await
    };
    let read = async {
        let Some(wanted) = wanted else {
            return pending().await;
        };
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut bytes = 0;
        while bytes < wanted
            && let count @ 1.. = output.read(&mut chunk).await?
        {
            bytes += count as u64;
            yield_now().await;
        }
        Ok(bytes)
    };
    luthier::env::select! {
        read = read => read,
        failed = write => failed,
    }
}
