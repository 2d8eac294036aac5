//! The WebSockets (RFC 6455) of exec, attach and port-forward. Their output is not decoded.

use crate::{Outcome, availability::client::Client};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};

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
    let (output, mut input) = io::split(socket);
    let write = async {
        loop {
            if let Err(error) = input.write_all(message).await {
                return error;
            }
        }
    };
    let read = async {
        match wanted {
            Some(bytes) => io::copy(&mut output.take(bytes), &mut io::sink()).await,
            None => std::future::pending().await,
        }
    };
    luthier::env::select! {
        read = read => Ok(read?),
        error = write => Err(error.into()),
    }
}
