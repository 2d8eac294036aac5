//! The node's end of a tunnel.

use crate::{
    destination::{Destination, DialError},
    liveness::{Liveness, ended, ping},
    stream::{
        CONNECTION_WINDOW_BYTES, Duplex, MAX_HEADER_BYTES, MAX_STREAMS, Reader,
        STREAM_WINDOW_BYTES, Writer,
    },
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use h2::{
    RecvStream,
    server::{Builder, Connection, SendResponse},
};
use http::{Request, Response};
use luthier_env::{Cancel, Env};
use std::{future::poll_fn, io};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_SILENT_INTERVALS: u32 = 2;
/// HTTP/2's default size of a frame.
const BUFFER_BYTES: usize = 16 << 10;

type Connecting = BoxFuture<'static, Result<Box<dyn Duplex>, DialError>>;
type Connect = dyn Fn(Destination) -> Connecting + Send + Sync;

/// Serves an upgraded connection, and returns the cause of its end. `connect` opens the local
/// connection for each stream, or rejects it. Dropping the future ends the tunnel and its streams.
pub fn serve(
    env: Env,
    connection: Box<dyn Duplex>,
    connect: impl Fn(Destination) -> BoxFuture<'static, Result<Box<dyn Duplex>, DialError>>
    + Send
    + Sync
    + 'static,
) -> BoxFuture<'static, io::Error> {
    serve_erased(env, connection, Box::new(connect))
}

/// Not generic, so that HTTP/2 is compiled once.
fn serve_erased(
    env: Env,
    connection: Box<dyn Duplex>,
    connect: Box<Connect>,
) -> BoxFuture<'static, io::Error> {
    let (liveness, connection) = Liveness::of(connection);
    let handshake = Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        // Calls that time out together are reset together, which is no attack.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .handshake::<_, Bytes>(connection);

    async move {
        let work = async {
            let mut connection = match handshake.await {
                Ok(connection) => connection,
                Err(error) => return ended(Err(error)),
            };
            let pings = connection.ping_pong();
            luthier_env::select! {
                result = accept(&env, &mut connection, &*connect) => ended(result),
                error = ping(&env, pings) => error,
            }
        };
        luthier_env::select! {
            error = work => error,
            error = liveness.silence(&env, MAX_SILENT_INTERVALS) => error,
        }
    }
    .boxed()
}

async fn accept(
    env: &Env,
    connection: &mut Connection<Box<dyn Duplex>, Bytes>,
    connect: &Connect,
) -> Result<(), h2::Error> {
    let mut streams = FuturesUnordered::new();
    loop {
        luthier_env::select! {
            accepted = connection.accept() => match accepted.transpose()? {
                Some((request, respond)) => {
                    let connecting = Destination::of(&request).map(connect);
                    streams.push(open(env, connecting, request, respond));
                }
                None => return Ok(()),
            },
            Some(()) = streams.next() => {}
        }
    }
}

/// Responds to a request, and relays its stream. A response fails only if the server has dropped
/// the stream.
async fn open(
    env: &Env,
    connecting: Option<Connecting>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let connected = match connecting {
        Some(connecting) => luthier_env::select! {
            _ = poll_fn(|task| respond.poll_reset(task)) => return,
            connected = connecting => connected,
        },
        None => Err(DialError::NotAllowed),
    };
    match connected {
        Ok(local) => {
            if let Ok(frames) = respond.send_response(Response::new(()), false) {
                let reader = Reader::start(env, request.into_body(), None);
                relay(reader, Writer::new(frames), local).await;
            }
        }
        Err(error) => drop(respond.send_response(error.to_response(), true)),
    }
}

/// Copies both directions, until both have closed or the server has dropped the stream.
async fn relay(mut reader: Reader, mut writer: Writer, local: Box<dyn Duplex>) {
    let (from_local, to_local) = tokio::io::split(local);
    let output_ended = Cancel::new();
    let output = async {
        if copy_output(from_local, &mut writer).await.is_ok() {
            output_ended.cancel();
            writer.abandoned().await;
        } else {
            writer.abort();
        }
    };
    let input = async {
        if copy_input(&mut reader, to_local).await.is_ok() {
            output_ended.cancelled().await;
        }
    };
    luthier_env::select! {
        () = output => {}
        () = input => {}
    }
}

async fn copy_output(mut local: impl AsyncRead + Unpin, writer: &mut Writer) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut has_output = false;
    loop {
        let read = luthier_env::select! {
            () = writer.abandoned() => return Err(io::ErrorKind::ConnectionReset.into()),
            read = local.read(&mut buffer) => read,
        };
        match read {
            Ok(0) => return writer.shutdown().await,
            Ok(count) => writer.write_all(&buffer[..count]).await?,
            // A reset discards the frames that are not sent yet. An application that responds
            // without reading its input causes one, and the response must still arrive.
            Err(error) if has_output && error.kind() == io::ErrorKind::ConnectionReset => {
                return writer.shutdown().await;
            }
            Err(error) => return Err(error),
        }
        has_output = true;
    }
}

/// Input that the application does not accept any more is discarded, because its output may still
/// be on the way.
async fn copy_input(reader: &mut Reader, mut local: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut is_accepted = true;
    while let Some(data) = reader.next(BUFFER_BYTES).await {
        let data = data?;
        is_accepted = is_accepted && local.write_all(&data).await.is_ok();
    }
    let _ = local.shutdown().await;
    Ok(())
}
