//! DNS over UDP.

use super::{quota::Quota, responses::Responses};
use crate::{
    message::{MAX_QUERY_BYTES, Transport},
    resolver::{Outcome, Resolver},
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use luthier_env::{Cancel, Env};
use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};
use tokio::net::UdpSocket;

const MAX_PENDING: usize = 2048;
const MAX_PENDING_PER_CLIENT: usize = 256;
const MAX_BATCH_QUERIES: usize = 64;
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// Answers queries on one task. Only those that wait for an upstream become futures.
///
/// The queries that have already arrived are answered together, so that a client is woken once.
pub(super) async fn serve(env: Env, socket: UdpSocket, resolver: Arc<Resolver>, draining: Cancel) {
    // One byte more, so that an oversized query is seen as such.
    let mut buffer = vec![0; MAX_QUERY_BYTES + 1];
    let mut quota = Quota::new(MAX_PENDING, MAX_PENDING_PER_CLIENT);
    let mut responses = Responses::default();
    let mut forwarded = FuturesUnordered::new();
    let mut batch = vec![];
    let mut draining = pin!(draining.cancelled());
    loop {
        let mut received = luthier_env::select! {
            Some((response, client)) = forwarded.next(), if !forwarded.is_empty() => {
                quota.release(SocketAddr::ip(&client));
                send(&socket, &[(response, client)]).await;
                continue;
            }
            () = &mut draining => break,
            received = socket.recv_from(&mut buffer) => received,
        };
        for count in 1.. {
            let (query, client) = match received {
                Ok((length, client)) => (&buffer[..length], client),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::warn!("cluster DNS cannot receive over UDP: {error}");
                    env.sleep(ERROR_PAUSE).await;
                    break;
                }
            };
            let known = responses.get(resolver.zone.serial(), query);
            match known.map_or_else(|| resolver.handle(query, Transport::Udp), Outcome::Respond) {
                Outcome::Ignore => {}
                Outcome::Respond(response) => batch.push((response, client)),
                Outcome::Stable(response) => {
                    responses.insert(query, &response);
                    batch.push((response, client));
                }
                Outcome::Forward(pending) if quota.acquire(client.ip()) => {
                    forwarded.push(resolver.forward(pending).map(move |r| (r, client)));
                }
                Outcome::Forward(pending) => batch.push((pending.reject(), client)),
            }
            if count == MAX_BATCH_QUERIES {
                break;
            }
            received = socket.try_recv_from(&mut buffer);
        }
        send(&socket, &batch).await;
        batch.clear();
    }

    while let Some(response) = forwarded.next().await {
        send(&socket, &[response]).await;
    }
}

/// Sends each response to its client, and skips one that the kernel rejects.
async fn send(socket: &UdpSocket, mut responses: &[(Vec<u8>, SocketAddr)]) {
    while let [(_, client), ..] = responses {
        let done = send_some(socket, responses).await.unwrap_or_else(|error| {
            tracing::debug!(%client, "a DNS response was not sent: {error}");
            1
        });
        responses = &responses[done..];
    }
}

/// Sends the first response and as many more as one system call can, and returns their number.
#[cfg(target_os = "linux")]
async fn send_some(socket: &UdpSocket, responses: &[(Vec<u8>, SocketAddr)]) -> io::Result<usize> {
    use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, sendmmsg};
    use std::{io::IoSlice, os::fd::AsRawFd};
    use tokio::io::Interest;

    let sent = socket.async_io(Interest::WRITABLE, || {
        let (packets, clients): (Vec<_>, Vec<_>) = (responses.iter())
            .map(|(packet, to)| ([IoSlice::new(packet)], Some(SockaddrStorage::from(*to))))
            .unzip();
        let mut headers = MultiHeaders::preallocate(packets.len(), None);
        let fd = socket.as_raw_fd();
        let flags = MsgFlags::empty();
        Ok(sendmmsg(fd, &mut headers, &packets, clients, [], flags)?.count())
    });
    sent.await
}

#[cfg(not(target_os = "linux"))]
async fn send_some(socket: &UdpSocket, responses: &[(Vec<u8>, SocketAddr)]) -> io::Result<usize> {
    let (packet, client) = &responses[0];
    socket.send_to(packet, client).await.map(|_| 1)
}
