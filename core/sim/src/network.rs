//! A simulated network with latency, loss and partitions.

use futures::{Stream, StreamExt, stream};
use luthier_env::{Env, MonotonicTime, Rng, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Notify;

#[cfg(feature = "kube")]
mod client;
mod store;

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

/// The failure of a message on a [`Link`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkError {
    timed_out: bool,
    delivered: bool,
}

impl LinkError {
    /// Returns whether the request arrived and took effect, so that only the response was lost.
    pub fn was_delivered(&self) -> bool {
        self.delivered
    }

    fn of_response(self) -> Self {
        Self {
            delivered: true,
            ..self
        }
    }
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.timed_out {
            "connection timed out"
        } else {
            "connection reset by peer"
        })
    }
}

impl std::error::Error for LinkError {}

/// A simulated network with a [`Link`] in each direction between any two nodes. Clones share it.
///
/// A link affects only the traffic that is sent across it: with [`store`](Self::store), with
/// `client` of the feature `kube`, or for any other protocol with [`call`](Self::call) and
/// [`stream`](Self::stream).
///
/// ```
/// luthier_sim::run(1, async |sim| {
///     let ping = || sim.network.call("a", "b", async { "pong" });
///     sim.network.partition("a", "b");
///     assert!(ping().await.is_err());
///     sim.network.heal();
///     assert_eq!(ping().await, Ok("pong"));
/// });
/// ```
#[derive(Clone, Debug)]
pub struct Network {
    env: Env,
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

/// The names of a link's sender and receiver.
type Ends = (String, String);

#[derive(Debug, Default)]
struct State {
    links: BTreeMap<Ends, Link>,
    isolated: BTreeSet<String>,
    /// The random streams that the calls on a link share.
    rngs: BTreeMap<Ends, Arc<Mutex<Rng>>>,
    /// The nodes whose links were ever modified.
    modified: BTreeSet<String>,
    /// The nodes that send or receive traffic.
    used: BTreeSet<String>,
}

impl Network {
    /// Creates a network in which every link is [`Link::default`].
    pub fn new(env: Env) -> Self {
        Self {
            env,
            state: Arc::default(),
            changed: Arc::default(),
        }
    }

    /// Modifies the link from `from` to `to`. The reverse direction is unchanged.
    pub fn set(&self, from: &str, to: &str, change: impl FnOnce(&mut Link)) {
        let ends = (from.to_owned(), to.to_owned());
        {
            let mut state = self.lock();
            state.modified.extend([from, to].map(str::to_owned));
            change(state.links.entry(ends).or_default());
        }
        self.changed.notify_waiters();
    }

    /// Partitions two nodes from each other in both directions.
    ///
    /// The nodes need not exist yet. [`unused_nodes`](Self::unused_nodes) finds those that never
    /// do.
    pub fn partition(&self, a: &str, b: &str) {
        self.set(a, b, |link| link.cut = true);
        self.set(b, a, |link| link.cut = true);
    }

    /// Partitions a node from all others, including those that are added later.
    pub fn isolate(&self, name: &str) {
        {
            let mut state = self.lock();
            state.modified.insert(name.to_owned());
            state.isolated.insert(name.to_owned());
        }
        self.changed.notify_waiters();
    }

    /// Reverts [`isolate`](Self::isolate). Other changes to the node's links stay.
    pub fn rejoin(&self, name: &str) {
        self.lock().isolated.remove(name);
        self.changed.notify_waiters();
    }

    /// Resets every link to [`Link::default`], and ends all isolation.
    pub fn heal(&self) {
        {
            let mut state = self.lock();
            state.links.clear();
            state.isolated.clear();
        }
        self.changed.notify_waiters();
    }

    /// Returns the current properties of the link from `from` to `to`.
    pub fn link(&self, from: &str, to: &str) -> Link {
        let state = self.lock();
        let ends = (from.to_owned(), to.to_owned());
        let mut link = state.links.get(&ends).cloned().unwrap_or_default();
        link.cut |= from != to && (state.isolated.contains(from) || state.isolated.contains(to));
        link
    }

    /// Waits for the first change of any link after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.changed.clone().notified_owned()
    }

    /// Returns the nodes whose links were modified at any time, but which are not an end of any
    /// client, store, call or stream.
    ///
    /// A fault on such a node tests nothing: its name is misspelt, or its traffic does not cross
    /// this network.
    pub fn unused_nodes(&self) -> Vec<String> {
        let state = self.lock();
        state.modified.difference(&state.used).cloned().collect()
    }

    /// Declares a node that may have no traffic, so that it is not among the
    /// [`unused_nodes`](Self::unused_nodes).
    pub fn add_node(&self, name: &str) {
        self.lock().used.insert(name.to_owned());
    }

    /// Sends a request from node `from` to node `to`, runs `work` once it has arrived, and sends
    /// the result back.
    ///
    /// # Errors
    /// Fails if the request or the response is lost, or is blocked by a partition for 30 s.
    ///
    /// # Caveats
    /// `work` runs in the caller's task, so it is dropped with the call.
    pub async fn call<T>(
        &self,
        from: &str,
        to: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, LinkError> {
        self.route(from, to).transmit(true).await?;
        let response = work.await;
        let inbound = self.route(to, from);
        inbound
            .transmit(true)
            .await
            .map_err(LinkError::of_response)?;
        Ok(response)
    }

    /// Sends `items` from node `from` to node `to`, in order. As on a TCP connection, they are
    /// delayed but never lost.
    ///
    /// If a partition blocks an item for 30 s, the stream yields an error and ends.
    pub fn stream<S>(
        &self,
        from: &str,
        to: &str,
        items: S,
    ) -> impl Stream<Item = Result<S::Item, LinkError>> + use<S>
    where
        S: Stream,
    {
        let open = (Box::pin(items), self.route(from, to));
        stream::unfold(Some(open), |open| async move {
            let (mut items, route) = open?;
            let item = items.next().await?;
            Some(match route.transmit(false).await {
                Ok(()) => (Ok(item), Some((items, route))),
                Err(error) => (Err(error.of_response()), None),
            })
        })
    }

    /// Returns a route that continues the link's shared random stream.
    fn route(&self, from: &str, to: &str) -> Route {
        let mut route = self.new_route(from, to);
        let mut state = self.lock();
        let shared = state.rngs.entry(route.ends.clone()).or_insert(route.rng);
        route.rng = shared.clone();
        route
    }

    /// Returns a route with a random stream of its own.
    fn new_route(&self, from: &str, to: &str) -> Route {
        self.add_node(from);
        self.add_node(to);
        Route {
            network: self.clone(),
            rng: Arc::new(Mutex::new(self.env.rng(&format!("{from} -> {to}")))),
            ends: (from.to_owned(), to.to_owned()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// One direction of a connection. Clones share its random stream.
#[derive(Clone)]
struct Route {
    network: Network,
    rng: Arc<Mutex<Rng>>,
    ends: Ends,
}

impl Route {
    fn random_unit(&self) -> f64 {
        lock(&self.rng).unit()
    }

    async fn transmit(&self, may_drop: bool) -> Result<(), LinkError> {
        let env = &self.network.env;
        let error = |timed_out| LinkError {
            timed_out,
            delivered: false,
        };
        let link = self.wait_until_connected(env.now() + PARTITION_TIMEOUT);
        let link = link.await.ok_or(error(true))?;
        if may_drop && link.loss > 0.0 && self.random_unit() < link.loss / 2.0 {
            return Err(error(false));
        }
        let (shortest, longest) = link.latency;
        let delay = shortest + longest.saturating_sub(shortest).mul_f64(self.random_unit());
        // A real timer would round no delay up to its next tick.
        if !delay.is_zero() {
            env.sleep(delay).await;
        }
        Ok(())
    }

    /// Waits until the link is not partitioned. Returns `None` if `until` passes first.
    async fn wait_until_connected(&self, until: MonotonicTime) -> Option<Link> {
        loop {
            let changed = self.network.changed();
            let link = self.network.link(&self.ends.0, &self.ends.1);
            if !link.cut {
                return Some(link);
            }
            luthier_env::select! {
                () = changed => {}
                () = self.network.env.sleep_until(until) => return None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run;

    #[test]
    fn lossy_call_reports_whether_its_work_ran() {
        run(1, async |sim| {
            sim.network.set("a", "b", |link| link.loss = 0.6);
            sim.network.set("b", "a", |link| link.loss = 0.6);
            let mut outcomes = BTreeSet::new();
            for _ in 0..50 {
                let mut ran = false;
                let result = sim.network.call("a", "b", async { ran = true }).await;
                let result = result.map_err(|error| error.was_delivered());
                assert_eq!(ran, result != Err(false));
                outcomes.insert(result);
            }
            assert_eq!(outcomes.len(), 3);
        });
    }

    #[test]
    fn stream_ends_with_an_error_when_a_partition_lasts() {
        run(1, async |sim| {
            let mut items = std::pin::pin!(sim.network.stream("a", "b", stream::iter(0..5)));
            assert_eq!(items.next().await, Some(Ok(0)));
            sim.network.partition("a", "b");
            assert!(items.next().await.unwrap().is_err());
            sim.network.heal();
            assert_eq!(items.next().await, None);
        });
    }

    #[test]
    fn isolated_node_reaches_no_other_until_it_rejoins() {
        run(1, async |sim| {
            let network = &sim.network;
            let changed = sim.network.changed();
            network.isolate("a");
            changed.await;
            assert!(network.call("new", "a", async {}).await.is_err());
            assert!(network.call("new", "b", async {}).await.is_ok());
            network.rejoin("a");
            assert!(network.call("a", "b", async {}).await.is_ok());
        });
    }

    #[test]
    fn partitioned_node_without_traffic_is_reported_even_after_heal() {
        run(1, async |sim| {
            sim.network.partition("a", "typo");
            sim.network.heal();
            sim.network.call("a", "b", async {}).await.unwrap();
            assert_eq!(sim.network.unused_nodes(), ["typo"]);
            sim.network.add_node("typo");
            assert!(sim.network.unused_nodes().is_empty());
        });
    }
}
