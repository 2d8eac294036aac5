//! A runtime's session over a stream.
//!
//! The client's bytes are stdin. The driver's are records: a length, a tag, and output or the exit
//! code.

use super::OwnedTask;
use crate::fleet::{protocol::receive, stream::Stream};
use futures::StreamExt;
use luthier_env::{Env, error_chain};
use luthier_runtime::{Command, Error, ErrorKind, Output, Session, SessionPeer};
use std::{convert::Infallible, io};
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio_util::io::{ReaderStream, StreamReader};

const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const EXIT: u8 = 3;
const MAX_CONTENT_BYTES: usize = 32 << 10;

/// Returns the driver's stream of `session`. Dropping it ends the command.
pub(super) fn serve(env: &Env, Session { input, output }: Session) -> Stream {
    let (stdin, written) = Stream::pair();
    let feed = async move {
        let mut chunks = ReaderStream::new(written);
        while let Some(chunk) = chunks.next().await {
            let Ok(chunk) = chunk else { return };
            if !input.send(chunk).await {
                return;
            }
        }
        input.close().await;
    };
    let feeding = OwnedTask(env.spawn("exec", feed));

    let records = output.map(move |output| {
        let _held = &feeding;
        encode(output).map(io::Cursor::new)
    });
    Stream::new(tokio::io::join(StreamReader::new(records), stdin))
}

/// Serves the client's session with the work `name`, until the command ends or its output is dropped.
pub(super) async fn attend(
    name: String,
    stream: Stream,
    SessionPeer { mut input, output }: SessionPeer,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let feed = async {
        while let Some(command) = input.recv().await {
            match command {
                Command::Data(data) if writer.write_all(&data).await.is_err() => break,
                Command::Close => break,
                _ => {}
            }
        }
        drop(input);
        // A command need not read its input, and the output reports a broken stream.
        let _ = writer.shutdown().await;
        std::future::pending::<Infallible>().await
    };

    let show = async {
        loop {
            let next = decode(&mut reader).await.unwrap_or_else(|cause| {
                let error = Error::new(ErrorKind::Unavailable, "run a command in", &name);
                Output::End(Err(error.with_source(cause)))
            });
            let is_last = matches!(next, Output::End(_));
            if output.send(next).await.is_err() || is_last {
                return;
            }
        }
    };
    luthier_env::select! {
        () = output.closed() => {}
        () = show => {}
        never = feed => match never {},
    }
}

fn encode(output: Output) -> io::Result<Vec<u8>> {
    match output {
        Output::Stdout(data) => Ok(records(STDOUT, &data)),
        Output::Stderr(data) => Ok(records(STDERR, &data)),
        Output::End(Ok(code)) => Ok(records(EXIT, &code.to_be_bytes())),
        Output::End(Err(error)) => Err(io::Error::other(error_chain(&error))),
        _ => Ok(vec![]),
    }
}

fn records(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![];
    for part in content.chunks(MAX_CONTENT_BYTES) {
        bytes.extend((1 + part.len() as u32).to_be_bytes());
        bytes.push(tag);
        bytes.extend(part);
    }
    bytes
}

async fn decode(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Output> {
    match receive(reader, 1 + MAX_CONTENT_BYTES).await?[..] {
        [STDOUT, ref data @ ..] => Ok(Output::Stdout(data.to_vec().into())),
        [STDERR, ref data @ ..] => Ok(Output::Stderr(data.to_vec().into())),
        [EXIT, a, b, c, d] => Ok(Output::End(Ok(i32::from_be_bytes([a, b, c, d])))),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the driver has sent neither output nor an exit code",
        )),
    }
}
