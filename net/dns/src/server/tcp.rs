//! DNS over TCP, with pipelining and responses in any order (RFC 7766).

use super::quota::Quota;
use crate::{
    message::{MAX_QUERY_BYTES, Transport},
    resolver::{Outcome, Resolver},
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use luthier_env::{Cancel, Env};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
};

const MAX_CONNECTIONS: usize = 512;
pub(super) const MAX_CONNECTIONS_PER_CLIENT: usize = 64;
const MAX_PIPELINED: usize = 32;
/// The time a client has to complete its next query, or to read a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const ERROR_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    env: Env,
    listener: TcpListener,
    resolver: Arc<Resolver>,
    draining: Cancel,
) {
    let mut quota = Quota::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT);
    let mut connections = FuturesUnordered::new();
    let mut pause = None;
    loop {
        let accept = async {
            if let Some(until) = pause {
                env.sleep_until(until).await;
            }
            listener.accept().await
        };
        let accepted = luthier_env::select! {
            Some((client, result)) = connections.next() => {
                quota.release(client);
                if let Err::<(), io::Error>(error) = result {
                    tracing::debug!(%client, "a DNS connection ended: {error}");
                }
                continue;
            }
            () = draining.cancelled() => break,
            accepted = accept => accepted,
        };
        pause = None;
        match accepted {
            Ok((stream, client)) if quota.acquire(client.ip()) => {
                // Without it a response may be late, but is still correct.
                let _ = stream.set_nodelay(true);
                let served = connection(&env, stream, &resolver);
                connections.push(served.map(move |result| (client.ip(), result)));
            }
            Ok((_, client)) => tracing::debug!(%client, "too many DNS connections"),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!("cluster DNS cannot accept a connection: {error}");
                pause = Some(env.now() + ERROR_PAUSE);
            }
        }
    }

    while connections.next().await.is_some() {}
}

/// Serves one connection. A client that has closed its sending side still gets its responses.
pub(super) async fn connection(
    env: &Env,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    resolver: &Resolver,
) -> io::Result<()> {
    let mut input = Vec::with_capacity(512);
    let mut forwarded = FuturesUnordered::new();
    let mut reading = true;
    // Only a response moves the deadline, so sending a query byte by byte does not hold a slot.
    let mut deadline = env.now() + IDLE_TIMEOUT;
    loop {
        let has_room = forwarded.len() < MAX_PIPELINED;
        let response = if has_room && let Some(query) = take_query(&mut input)? {
            match resolver.handle(&query, Transport::Tcp) {
                Outcome::Ignore => return Err(io::Error::other("the message is not a query")),
                Outcome::Respond(response) | Outcome::Stable(response) => response,
                Outcome::Forward(pending) => {
                    forwarded.push(resolver.forward(pending));
                    continue;
                }
            }
        } else if !reading && forwarded.is_empty() {
            return Ok(());
        } else {
            luthier_env::select! {
                Some(response) = forwarded.next() => response,
                () = env.sleep_until(deadline), if forwarded.is_empty() => return Ok(()),
                read = stream.read_buf(&mut input), if reading && has_room => {
                    reading = read? > 0;
                    continue;
                }
            }
        };
        let framed = [&(response.len() as u16).to_be_bytes(), &response[..]].concat();
        let written = env.timeout(IDLE_TIMEOUT, stream.write_all(&framed)).await;
        written.map_err(|_| io::ErrorKind::TimedOut)??;
        deadline = env.now() + IDLE_TIMEOUT;
    }
}

/// Removes the first message from `input`, if it is complete.
fn take_query(input: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes(*length));
    if length > MAX_QUERY_BYTES {
        return Err(io::Error::other(format!("a query of {length} bytes")));
    }
    let query = rest.get(..length).map(<[u8]>::to_vec);
    if query.is_some() {
        input.drain(..2 + length);
    }
    Ok(query)
}
