//! An agent's tunnels, one to each server, through which the API reaches its kubelet and its pods.
//!
//! The servers are the addresses in the Endpoints `default/kubernetes`. If one of them does not
//! respond, the agent asks for that server at the URL in use, such as a forwarded port or a load
//! balancer, and any other server rejects the request. The way that has worked is tried first from
//! then on. If no server advertises an address, the agent opens one tunnel at the URL in use.
//!
//! A server that has no tunnels, such as kube-apiserver, is no failure, and is asked again now and
//! then.

mod local;
mod opening;
#[cfg(test)]
mod tests;

use super::{Context, add_service, kubelet_port};
use crate::{
    machine::Latest,
    terms::{ADVERTISE_ADDRESS, NODE_EXTERNAL_IP},
};
use futures::{StreamExt, stream::FuturesUnordered};
use http::Uri;
use local::Local;
use luthier_core::{Options, Runner};
use luthier_env::{Backoff, Check, Env, Impact, MonotonicTime, lock};
use luthier_kubelet::Kubelet;
use luthier_net_kube::NodeConditions;
use opening::{Link, OpenError, Remote, Serving};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The condition that a Node has while a live server is without its tunnel.
const TUNNEL_UNAVAILABLE: &str = "TunnelUnavailable";
/// Longer than a dead server stays among the endpoints, so that it is not reported by every node.
const FAILURE_GRACE: Duration = Duration::from_secs(30);
/// A tunnel that ends sooner counts as a failed attempt.
const SETTLING_TIME: Duration = Duration::from_secs(2);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
/// The interval at which a server without tunnels is asked again, since it may be upgraded.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(20);
/// The time for a connection, its TLS handshake and the upgrade.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// The URL that a server advertises. `None` stands for the server in use, if none advertises one.
type Server = Option<Uri>;

/// Keeps the tunnels of an agent open while `runner` runs. A node in its server's process has none.
pub(super) fn add(cx: &Context, kubelet: &Kubelet, runner: &mut Runner) {
    let Some(connection) = cx.access.certificates.connection() else {
        return;
    };
    let conditions = NodeConditions::new(&cx.informers, &cx.name);
    runner.add(conditions.clone(), Options::default());
    let report = move |message: Option<String>| {
        conditions.report(TUNNEL_UNAVAILABLE, "ServerUnreachable", message);
    };
    // An earlier run may have left the condition.
    report(None);
    if cx.settings.no_tunnels {
        return;
    }

    let local = Local::new(kubelet, kubelet_port::local_ip(cx));
    let tunnels = Tunnels {
        env: cx.env.clone(),
        live: connection.live_servers(),
        link: Box::new(Remote::new(&cx.env, connection, local)),
        faults: Mutex::default(),
        report: Box::new(report),
    };
    add_service(runner, "tunnels", async move { tunnels.run().await });
}

struct Tunnels {
    env: Env,
    /// The advertised URLs of the live servers, once they are known.
    live: Latest<Option<Vec<Uri>>>,
    link: Box<dyn Link>,
    /// The lasting failures, by subject.
    faults: Mutex<BTreeMap<String, String>>,
    /// Sets or removes the message of the Node's condition.
    report: Box<dyn Fn(Option<String>) + Send + Sync>,
}

/// The way on which a server is reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Advertised,
    /// The URL that the agent's requests use, such as a forwarded port or a load balancer.
    InUse,
}

impl Tunnels {
    async fn run(&self) {
        let mut kept = Vec::<Server>::new();
        let mut tasks = FuturesUnordered::new();
        loop {
            let live = self.live.get();
            for server in wanted(live.clone()) {
                if !kept.contains(&server) {
                    kept.push(server.clone());
                    tasks.push(self.keep(server));
                }
            }
            luthier_env::select! {
                _ = self.live.other_than(&live) => {}
                Some(ended) = tasks.next() => kept.retain(|server| *server != ended),
            }
        }
    }

    /// Opens a server's tunnel again whenever it ends, until the server is not live any more. An open
    /// tunnel stays even then, because a server without a quorum still relays its streams.
    async fn keep(&self, server: Server) -> Server {
        let env = &self.env;
        let mut outage = Outage::new(self, &server);
        let mut jitter = env.rng(&outage.subject);
        let mut way = Way::Advertised;
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut unsupported = Backoff::new(UNSUPPORTED_RETRY_DELAY, UNSUPPORTED_RETRY_DELAY);

        while wanted(self.live.get()).contains(&server) {
            match self.open(&server, &mut way).await {
                Ok(mut serving) => match env.timeout(SETTLING_TIME, &mut serving).await {
                    Ok(cause) => outage.failed(&cause),
                    Err(_) => {
                        outage.passed();
                        backoff.reset();
                        let cause = serving.await;
                        debug!("{} has ended: {cause}", outage.subject);
                    }
                },
                Err(OpenError::Unsupported) => {
                    outage.passed();
                    env.sleep(unsupported.next_with_jitter(&mut jitter)).await;
                    continue;
                }
                Err(OpenError::Failed(cause)) => outage.failed(&cause),
            }
            // After a server's restart, its nodes should not all return at once.
            env.sleep(backoff.next_with_jitter(&mut jitter)).await;
        }
        outage.passed();
        server
    }

    /// Tries the way that has worked last, and then the other. Both at once could open two tunnels,
    /// of which the server and the agent might keep different ones.
    async fn open(&self, server: &Server, last: &mut Way) -> Result<Serving, OpenError> {
        let in_use = self.link.url_in_use();
        let Some(advertised) = server.as_ref().filter(|url| **url != in_use) else {
            return self.attempt(&in_use, None).await;
        };

        let ways = match last {
            Way::Advertised => [Way::Advertised, Way::InUse],
            Way::InUse => [Way::InUse, Way::Advertised],
        };
        let mut causes = Vec::new();
        for way in ways {
            let opened = match way {
                Way::Advertised => self.attempt(advertised, None).await,
                Way::InUse => self.attempt(&in_use, Some(advertised)).await,
            };
            match opened {
                Ok(serving) => {
                    *last = way;
                    return Ok(serving);
                }
                Err(OpenError::Unsupported) => return Err(OpenError::Unsupported),
                Err(OpenError::Failed(cause)) if way == Way::Advertised => causes.insert(0, cause),
                Err(OpenError::Failed(cause)) => causes.push(format!("through {in_use}: {cause}")),
            }
        }
        Err(OpenError::Failed(causes.join("; ")))
    }

    async fn attempt(&self, url: &Uri, server: Option<&Uri>) -> Result<Serving, OpenError> {
        let opened = self.env.timeout(OPEN_TIMEOUT, self.link.open(url, server));
        let late = |_| OpenError::Failed(format!("no response within {OPEN_TIMEOUT:?}"));
        opened.await.map_err(late)?
    }
}

fn wanted(live: Option<Vec<Uri>>) -> Vec<Server> {
    match live {
        None => Vec::new(),
        Some(urls) if urls.is_empty() => vec![None],
        Some(urls) => urls.into_iter().map(Some).collect(),
    }
}

/// The failures of one server's tunnel, for the health check and the Node's condition.
struct Outage<'a> {
    tunnels: &'a Tunnels,
    subject: String,
    check: Check,
    since: Option<MonotonicTime>,
}

impl<'a> Outage<'a> {
    fn new(tunnels: &'a Tunnels, server: &Server) -> Self {
        let subject = match server.as_ref().and_then(Uri::authority) {
            Some(address) => format!("the tunnel to the server at {address}"),
            None => "the tunnel to the server".to_owned(),
        };
        // On one network, the server still connects directly.
        let check = tunnels.env.check("tunnels", &subject, Impact::Advisory);
        Self {
            tunnels,
            subject,
            check: check.with_grace(FAILURE_GRACE),
            since: None,
        }
    }

    fn failed(&mut self, cause: &str) {
        self.check.failed(cause);
        let now = self.tunnels.env.now();
        if now - *self.since.get_or_insert(now) < FAILURE_GRACE {
            return;
        }

        // The first cause stays, because each change of the message is a write to the Node.
        let mut faults = lock(&self.tunnels.faults);
        faults.entry(self.subject.clone()).or_insert_with(|| {
            format!(
                "cannot open {}: {cause}. That server's logs, exec, metrics and webhook calls \
                 need a direct connection to this node, until the node reaches the server's \
                 {NODE_EXTERNAL_IP} or {ADVERTISE_ADDRESS}",
                self.subject
            )
        });
        (self.tunnels.report)(faults.values().next().cloned());
    }

    fn passed(&mut self) {
        self.check.passed();
        self.since = None;
        let mut faults = lock(&self.tunnels.faults);
        if faults.remove(&self.subject).is_some() {
            (self.tunnels.report)(faults.values().next().cloned());
        }
    }
}
