//! A simulated network with latency, loss and partitions.

use futures::TryStreamExt;
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use luthier_env::{Env, MonotonicTime, Rng};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::sync::Notify;
use tower::{BoxError, service_fn};

/// Time after which a message that is blocked by a partition fails.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(30);

/// The properties of one direction between two nodes.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Link {
    /// Minimum and maximum delay of a message.
    pub latency: (Duration, Duration),
    /// The fraction of requests that fail, from 0 to 1, if set in both directions. Half are lost
    /// before they arrive, and half after they took effect.
    pub loss: f64,
    /// Whether the link is partitioned. Messages wait for it to heal, and fail after 30 s.
    #[doc(alias = "partitioned")]
    pub cut: bool,
}

impl Default for Link {
    /// Returns a link with 50 to 500 µs of latency and no loss.
    fn default() -> Self {
        Self {
            latency: (Duration::from_micros(50), Duration::from_micros(500)),
            loss: 0.0,
            cut: false,
        }
    }
}

/// A simulated network with a [`Link`] in each direction between any two nodes. Clones share it.
///
/// ```
/// use kube::{Client, client::Body};
///
/// luthier_sim::run(1, async |sim| {
///     let server = tower::service_fn(async |_: http::Request<Body>| {
///         Ok::<_, std::convert::Infallible>(http::Response::new(Body::empty()))
///     });
///     let client = sim.network.client("a", "b", Client::new(server, "default"));
///     let get = || http::Request::get("/").body(vec![]).unwrap();
///     sim.network.partition("a", "b");
///     assert!(client.request_text(get()).await.is_err());
///     sim.network.heal();
///     assert!(client.request_text(get()).await.is_ok());
/// });
/// ```
#[derive(Clone, Debug)]
pub struct Network {
    env: Env,
    links: Arc<Mutex<BTreeMap<(String, String), Link>>>,
    changed: Arc<Notify>,
}

impl Network {
    /// Creates a network in which every link is [`Link::default`].
    pub fn new(env: Env) -> Self {
        Self {
            env,
            links: Arc::default(),
            changed: Arc::default(),
        }
    }

    /// Modifies the link from `from` to `to`. The reverse direction is unchanged.
    pub fn set(&self, from: &str, to: &str, change: impl FnOnce(&mut Link)) {
        change(
            self.lock()
                .entry((from.to_owned(), to.to_owned()))
                .or_default(),
        );
        self.changed.notify_waiters();
    }

    /// Partitions two nodes from each other in both directions.
    pub fn partition(&self, a: &str, b: &str) {
        self.set(a, b, |link| link.cut = true);
        self.set(b, a, |link| link.cut = true);
    }

    /// Resets every link to [`Link::default`].
    pub fn heal(&self) {
        self.lock().clear();
        self.changed.notify_waiters();
    }

    /// Wraps `client` so that its traffic crosses the links between node `from` and the server on
    /// node `to`.
    pub fn client(&self, from: &str, to: &str, client: Client) -> Client {
        let namespace = client.default_namespace().to_owned();
        let (outbound, inbound) = (self.route(from, to), self.route(to, from));
        let service = service_fn(move |request: Request<Body>| {
            let (client, mut outbound, mut inbound) =
                (client.clone(), outbound.fork(), inbound.fork());
            async move {
                outbound.transmit(true).await?;
                let response = client.send(request).await.map_err(BoxError::from)?;
                inbound.transmit(true).await?;
                Ok::<_, BoxError>(response.map(|body| {
                    let frames = body.into_data_stream().map_err(BoxError::from);
                    StreamBody::new(Box::pin(frames.and_then(move |bytes| {
                        let mut inbound = inbound.fork();
                        async move { inbound.transmit(false).await.map(|()| Frame::data(bytes)) }
                    })))
                }))
            }
        });
        Client::new(service, namespace)
    }

    fn route(&self, from: &str, to: &str) -> Route {
        let ends = (from.to_owned(), to.to_owned());
        Route {
            network: self.clone(),
            rng: Arc::new(Mutex::new(self.env.rng(&format!("{from} -> {to}")))),
            ends,
        }
    }

    fn link(&self, ends: &(String, String)) -> Link {
        self.lock().get(ends).cloned().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One direction of a connection, with its own random stream.
struct Route {
    network: Network,
    rng: Arc<Mutex<Rng>>,
    ends: (String, String),
}

impl Route {
    fn fork(&self) -> Self {
        Self {
            network: self.network.clone(),
            rng: self.rng.clone(),
            ends: self.ends.clone(),
        }
    }

    fn random_unit(&self) -> f64 {
        self.rng
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .unit()
    }

    async fn transmit(&mut self, may_drop: bool) -> Result<(), BoxError> {
        let (env, until) = (
            &self.network.env,
            self.network.env.now() + PARTITION_TIMEOUT,
        );
        let link = self
            .wait_until_connected(until)
            .await
            .ok_or("connection timed out")?;
        if may_drop && link.loss > 0.0 && self.random_unit() < link.loss / 2.0 {
            return Err("connection reset by peer".into());
        }
        let (shortest, longest) = link.latency;
        let delay = shortest + longest.saturating_sub(shortest).mul_f64(self.random_unit());
        env.sleep(delay).await;
        Ok(())
    }

    /// Waits until the link is not partitioned. Returns `None` if `until` passes first.
    async fn wait_until_connected(&self, until: MonotonicTime) -> Option<Link> {
        loop {
            let mut changed = std::pin::pin!(self.network.changed.notified());
            changed.as_mut().enable();
            let link = self.network.link(&self.ends);
            if !link.cut {
                return Some(link);
            }
            luthier_env::select! {
                () = &mut changed => {}
                () = self.network.env.sleep_until(until) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run;
    use std::convert::Infallible;

    fn echo() -> Client {
        let service = service_fn(async |_: Request<Body>| {
            Ok::<_, Infallible>(http::Response::new(Body::from(b"{}".to_vec())))
        });
        Client::new(service, "default")
    }

    async fn get_root(client: &Client) -> Result<(), kube::Error> {
        client
            .request_text(
                Request::get("/")
                    .body(vec![])
                    .expect("the request should be valid"),
            )
            .await
            .map(drop)
    }

    #[test]
    fn partition_blocks_requests_until_heal_or_timeout() {
        run(3, async |sim| {
            let (net, env) = (sim.network, sim.env);
            let client = net.client("a", "b", echo());
            get_root(&client)
                .await
                .expect("a request on a healthy link should succeed");
            net.set("b", "a", |link| link.cut = true);
            let started_at = env.now();
            assert!(get_root(&client).await.is_err());
            assert!(env.now() - started_at >= PARTITION_TIMEOUT);
            let healed = net.clone();
            let later = env.sleep(Duration::from_secs(5));
            env.spawn("heal", async move {
                later.await;
                healed.heal();
            })
            .detach();
            get_root(&client)
                .await
                .expect("a blocked request should succeed once the link heals");
        });
    }

    #[test]
    fn losses_are_determined_by_seed() {
        let losses = |seed| {
            run(seed, async |sim| {
                sim.network.set("a", "b", |link| link.loss = 0.5);
                let client = sim.network.client("a", "b", echo());
                let mut lost = vec![];
                for _ in 0..32 {
                    lost.push(get_root(&client).await.is_err());
                }
                lost
            })
        };
        assert_eq!(losses(1), losses(1));
        assert_ne!(losses(1), losses(2));
    }
}
