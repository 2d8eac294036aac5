//! The share of a server that one client can take.
//!
//! A client is a token at a source address. Its connections are limited, as for an address in Nomad
//! (`nomad/structs/config/limits.go`). Its requests have their own queue with a bounded wait, as a
//! flow has in Kubernetes (`flowcontrol/fairqueuing`). Agents are exempt.

use crate::fleet::error::{Error, ErrorKind, Result};
use luthier_env::{Env, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

const MAX_REQUESTS: usize = 512;
const MAX_REQUESTS_PER_CLIENT: usize = 128;
const MAX_LARGE_REQUESTS: usize = 64;
const MAX_LARGE_REQUESTS_PER_CLIENT: usize = 8;
const MAX_STREAMS_PER_CLIENT: usize = 512;
/// The refusal must reach the client before it gives up on this server.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// A client leaves one connection free for this many that it has.
const CONNECTIONS_PER_SPARE: usize = 7;

pub(super) struct Fairness {
    env: Env,
    connections: Arc<Semaphore>,
    seats: Seats,
    /// The clients that have a connection.
    clients: Mutex<BTreeMap<String, Usage>>,
}

struct Usage {
    connections: usize,
    seats: Arc<Seats>,
    streams: Arc<Semaphore>,
}

struct Seats {
    requests: Semaphore,
    large_requests: Semaphore,
}

/// One connection's access to the share of its client.
pub(super) struct Share {
    pub(super) client: String,
    own: Arc<Seats>,
    streams: Arc<Semaphore>,
    all: Arc<Fairness>,
    _connection: OwnedSemaphorePermit,
}

/// A seat among those of the client, and one among those of the server.
pub(super) type Turn<'a> = [SemaphorePermit<'a>; 2];

impl Fairness {
    pub(super) fn new(env: &Env, connections: usize) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            connections: Arc::new(Semaphore::new(connections)),
            seats: Seats::new(MAX_REQUESTS, MAX_LARGE_REQUESTS),
            clients: Mutex::default(),
        })
    }

    pub(super) fn connect(self: &Arc<Self>, client: String) -> Result<Share> {
        let mut clients = lock(&self.clients);
        let held = clients.get(&client).map_or(0, |usage| usage.connections);
        let free = self.connections.available_permits();
        let connection = self.connections.clone().try_acquire_owned().ok();
        let Some(connection) = connection.filter(|_| held < free * CONNECTIONS_PER_SPARE) else {
            let why = format!(
                "too many connections: {client} has {held}, and {free} remain for other clients"
            );
            return Err(Error::new(
                ErrorKind::Unavailable,
                "accept",
                "a connection",
                why,
            ));
        };

        let usage = clients.entry(client.clone()).or_insert_with(|| Usage {
            connections: 0,
            seats: Arc::new(Seats::new(
                MAX_REQUESTS_PER_CLIENT,
                MAX_LARGE_REQUESTS_PER_CLIENT,
            )),
            streams: Arc::new(Semaphore::new(MAX_STREAMS_PER_CLIENT)),
        });
        usage.connections += 1;
        Ok(Share {
            client,
            own: usage.seats.clone(),
            streams: usage.streams.clone(),
            all: self.clone(),
            _connection: connection,
        })
    }
}

impl Seats {
    fn new(requests: usize, large_requests: usize) -> Self {
        Self {
            requests: Semaphore::new(requests),
            large_requests: Semaphore::new(large_requests),
        }
    }
}

impl Share {
    /// Waits until a request may be handled.
    pub(super) async fn turn(&self) -> Result<Turn<'_>> {
        self.take(&self.own.requests, &self.all.seats.requests)
            .await
    }

    /// Waits until a large request may be read into memory.
    pub(super) async fn large_turn(&self) -> Result<Turn<'_>> {
        self.take(&self.own.large_requests, &self.all.seats.large_requests)
            .await
    }

    /// Takes one of the client's seats for streams.
    pub(super) fn stream(&self) -> Result<OwnedSemaphorePermit> {
        self.streams.clone().try_acquire_owned().map_err(|_| {
            let why = format!("{} has {MAX_STREAMS_PER_CLIENT} streams", self.client);
            Error::new(ErrorKind::Unavailable, "accept", "a stream", why)
        })
    }

    /// The client's own seats bound its part of the server's queue.
    async fn take<'s>(&self, own: &'s Semaphore, all: &'s Semaphore) -> Result<Turn<'s>> {
        let both = async { Some([own.acquire().await.ok()?, all.acquire().await.ok()?]) };
        if let Ok(Some(turn)) = self.all.env.timeout(MAX_WAIT, both).await {
            return Ok(turn);
        }
        let source = match all.available_permits() {
            0 => "all clients",
            _ => &self.client,
        };
        let why = format!("too many requests from {source}; send fewer at a time");
        Err(Error::new(
            ErrorKind::Unavailable,
            "accept",
            "a request",
            why,
        ))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut clients = lock(&self.all.clients);
        if let Some(usage) = clients.get_mut(&self.client) {
            usage.connections -= 1;
            if usage.connections == 0 {
                clients.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_at_its_limit_of_connections_leaves_room_for_another() {
        let fairness = Fairness::new(&Env::simulated(1), 80);
        let flood = Vec::from_iter((0..80).flat_map(|_| fairness.connect("a".into())));

        assert_eq!(flood.len(), 70);
        assert!(fairness.connect("b".into()).is_ok());
        drop(flood);
        assert!(lock(&fairness.clients).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn limit_of_streams_spans_the_connections_of_one_client() {
        let fairness = Fairness::new(&Env::simulated(1), 80);
        let [first, second, other] = ["a", "a", "b"].map(|it| fairness.connect(it.into()).unwrap());
        let flood = Vec::from_iter((0..MAX_STREAMS_PER_CLIENT).map(|_| first.stream().unwrap()));

        assert!(second.stream().is_err());
        assert!(other.stream().is_ok());
        drop(flood);
        assert!(second.stream().is_ok());
    }
}
