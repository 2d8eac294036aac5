//! DNS over UDP.

use super::{quota::Quota, responses::Responses};
use crate::{
    message::{MAX_QUERY_BYTES, Transport},
    resolver::{Outcome, Resolver},
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use luthier_env::Env;
use std::{sync::Arc, time::Duration};
use tokio::net::UdpSocket;

const MAX_PENDING: usize = 2048;
const MAX_PENDING_PER_CLIENT: usize = 256;
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// Answers queries on one task. Only those that wait for an upstream become futures.
pub(super) async fn serve(env: Env, socket: UdpSocket, resolver: Arc<Resolver>) {
    // One byte more, so that an oversized query is seen as such.
    let mut buffer = vec![0; MAX_QUERY_BYTES + 1];
    let mut quota = Quota::new(MAX_PENDING, MAX_PENDING_PER_CLIENT);
    let mut responses = Responses::default();
    let mut forwarded = FuturesUnordered::new();
    loop {
        let (response, client) = luthier_env::select! {
            Some((response, client)) = forwarded.next(), if !forwarded.is_empty() => {
                quota.release(std::net::SocketAddr::ip(&client));
                (response, client)
            }
            received = socket.recv_from(&mut buffer) => {
                let (length, client) = match received {
                    Ok(received) => received,
                    Err(error) => {
                        tracing::warn!("cluster DNS cannot receive over UDP: {error}");
                        env.sleep(ERROR_PAUSE).await;
                        continue;
                    }
                };
                let query = &buffer[..length];
                let known = responses.get(resolver.zone.serial(), query);
                match known.map_or_else(|| resolver.handle(query, Transport::Udp), Outcome::Respond) {
                    Outcome::Stable(response) => {
                        responses.insert(query, &response);
                        (response, client)
                    }
                    Outcome::Ignore => continue,
                    Outcome::Respond(response) => (response, client),
                    Outcome::Forward(pending) if quota.acquire(client.ip()) => {
                        forwarded.push(resolver.forward(pending).map(move |r| (r, client)));
                        continue;
                    }
                    Outcome::Forward(pending) => (pending.reject(), client),
                }
            }
        };
        if let Err(error) = socket.send_to(&response, client).await {
            tracing::debug!(%client, "a DNS response was not sent: {error}");
        }
    }
}
