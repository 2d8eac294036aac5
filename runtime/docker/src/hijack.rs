//! The upgraded connections of exec and attach.
//!
//! Bollard guesses from the first byte of each read whether a stream has frames, and stalls on a
//! terminal that prints a byte below 3. So these two requests are made here.

use crate::client::Client;
use bollard::errors::Error as DockerError;
use bytes::Bytes;
use luthier_runtime::Output;
use std::io;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};

const MAX_HEAD_BYTES: u64 = 16 << 10;
const READ_BUFFER_BYTES: usize = 32 << 10;
const STDERR_STREAM: u8 = 2;

/// A reader of a connection's output.
#[derive(Debug)]
pub(crate) struct Reader<R = OwnedReadHalf> {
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
) -> Result<(Reader, OwnedWriteHalf), DockerError> {
    let (read, mut write) = UnixStream::connect(&client.socket).await?.into_split();
    let minor = client.minor();
    let length = body.len();
    let request = format!(
        "POST /v1.{minor}{target} HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade, close\r\n\
         Upgrade: tcp\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    write.write_all(request.as_bytes()).await?;
    let mut reader = Reader::raw(read);
    let mut response = (&mut reader.from).take(MAX_HEAD_BYTES);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if response.read_line(&mut head).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    if status != Some(101) {
        let mut text = String::new();
        response.read_to_string(&mut text).await?;
        let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        return Err(DockerError::DockerResponseServerError {
            status_code: status.unwrap_or(500),
            message: json["message"].as_str().unwrap_or(text.trim()).to_owned(),
        });
    }
    reader.frame = (!tty).then_some((0, 0));
    Ok((reader, write))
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
