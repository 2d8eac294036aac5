//! The upgraded connections of exec and attach.
//!
//! Bollard guesses from the first byte of each read whether a stream has frames, and stalls on a
//! terminal that prints a byte below 3. So these two requests are made here.

use crate::client::Client;
use bollard::errors::Error as DockerError;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::{body::Incoming, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use luthier_outbound::Http1;
use luthier_runtime::Output;
use std::io;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader, ReadHalf, WriteHalf},
    net::UnixStream,
};

const MAX_ERROR_BYTES: usize = 16 << 10;
const READ_BUFFER_BYTES: usize = 32 << 10;
const STDERR_STREAM: u8 = 2;

/// A reader of a connection's output.
#[derive(Debug)]
pub(crate) struct Reader<R = ReadHalf<TokioIo<Upgraded>>> {
    from: BufReader<R>,
    /// The stream and the remaining bytes of the current frame, or `None` without frames.
    frame: Option<(u8, usize)>,
}

/// Sends a POST request, and returns both directions of the upgraded connection.
pub(crate) async fn post(
    client: &Client,
    target: &str,
    body: &str,
    tty: bool,
) -> Result<(Reader, WriteHalf<TokioIo<Upgraded>>), DockerError> {
    let request = Request::post(format!("/v1.{}{target}", client.minor()))
        .header(header::HOST, "docker")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONTENT_LENGTH, body.len())
        .body(body.to_owned())?;
    let socket = UnixStream::connect(&client.socket).await?;
    let response = Http1::new(&client.env).send(socket, request).await;
    let response = response.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(rejection(response).await);
    }

    let upgraded = hyper::upgrade::on(response).await;
    let (read, write) = tokio::io::split(TokioIo::new(upgraded.map_err(io::Error::other)?));
    let mut reader = Reader::raw(read);
    reader.frame = (!tty).then_some((0, 0));
    Ok((reader, write))
}

async fn rejection(response: Response<Incoming>) -> DockerError {
    let status_code = response.status().as_u16();
    let body = Limited::new(response.into_body(), MAX_ERROR_BYTES);
    let text = match body.collect().await {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        Err(error) => format!("cannot read the response: {error}"),
    };

    let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    DockerError::DockerResponseServerError {
        status_code,
        message: json["message"].as_str().unwrap_or(text.trim()).to_owned(),
    }
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Creates a reader of a stream without frames.
    pub(crate) fn raw(from: R) -> Self {
        Self {
            from: BufReader::with_capacity(READ_BUFFER_BYTES, from),
            frame: None,
        }
    }

    /// Returns the next output, or `None` at the end. Dropping the future may lose data.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Output>> {
        while matches!(self.frame, Some((_, 0))) {
            if self.from.fill_buf().await?.is_empty() {
                return Ok(None);
            }
            let [stream, ..] = self.from.read_u32().await?.to_be_bytes();
            self.frame = Some((stream, self.from.read_u32().await? as usize));
        }
        let buffer = self.from.fill_buf().await?;
        let (stream, limit) = self.frame.unwrap_or((0, usize::MAX));
        let data = Bytes::copy_from_slice(&buffer[..buffer.len().min(limit)]);
        self.from.consume(data.len());
        self.frame = self.frame.map(|_| (stream, limit - data.len()));
        Ok(match stream {
            _ if data.is_empty() => None,
            STDERR_STREAM => Some(Output::Stderr(data)),
            _ => Some(Output::Stdout(data)),
        })
    }
}
