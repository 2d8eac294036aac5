//! An agent's part of the fleet's network.

mod follower;
mod names;
mod saved;

pub(super) use follower::follow;

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    network::Layout,
    protocol::Offer,
};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use ipnet::{IpAdd, IpNet};
use luthier_env::{Env, lock};
use luthier_net::{
    self as net, AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, NetworkPlugin,
};
use luthier_net_node::{ManagedNetwork, NetworkOptions, OverlayKind, address::Latest};
use luthier_runtime::Dns;
use saved::Saved;
use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

const DOMAIN: &str = "fleet.internal";
/// The place of the DNS address in the network's range.
const DNS_OFFSET: u32 = 10;
/// The addresses of a range that no container gets: the first, the gateway and the last.
const RESERVED_ADDRESSES: i64 = 3;
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// An agent's part of the [fleet's network](crate::fleet::NetworkSettings): the interfaces of its
/// containers, the routes to other agents, the firewall and DNS.
///
/// # Expected flow
/// Give it to [`Containers::with_fleet_network`](crate::fleet::Containers::with_fleet_network), or
/// use it as the [`NetworkPlugin`] of your own driver, and to
/// [`Agent::with_network`](super::Agent::with_network). The agent starts it once it has a range, and
/// it runs until its last clone is dropped. Call [`luthier_net_node::run_if_asked`] first in `main`,
/// so that names resolve while the agent is down.
///
/// # Guarantees
/// Nothing is attached, and the agent gets no new work, until a server has confirmed the network
/// that runs. Work can be listed and stopped all the same.
///
/// It is a [`ManagedNetwork`], with the same guarantees and caveats.
#[derive(Clone, Debug)]
#[must_use]
pub struct AgentNetwork {
    directory: PathBuf,
    address: Option<IpAddr>,
    adds_firewall_rules: bool,
    running: Arc<OnceLock<Running>>,
    /// Whether the running network is the one that the servers describe.
    is_confirmed: Latest<bool>,
    deferred: Arc<Mutex<Deferred>>,
}

/// The calls of `gc` and `detach` that came before the network ran.
#[derive(Clone, Debug, Default)]
struct Deferred {
    live: Option<BTreeSet<AttachKey>>,
    detached: BTreeSet<AttachKey>,
}

#[derive(Debug)]
struct Running {
    layout: Layout,
    /// The agent's own part of the layout's range.
    ranges: Latest<Vec<IpNet>>,
    node: ManagedNetwork,
}

impl AgentNetwork {
    /// Creates a network that keeps its state in `directory`, which is its own.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            address: None,
            adds_firewall_rules: true,
            running: Arc::default(),
            is_confirmed: Latest::new(false),
            deferred: Arc::default(),
        }
    }

    /// Sets the address at which other agents reach this one. By default it follows the machine's.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.address = Some(address);
        self
    }

    /// Adds no rule to the machine's firewall.
    pub fn without_firewall_rules(mut self) -> Self {
        self.adds_firewall_rules = false;
        self
    }

    /// Returns the resolver settings with which a sandbox finds work by its name.
    ///
    /// # Errors
    /// [`NotReady`](net::ErrorKind::NotReady) until the agent has started the network.
    pub fn dns(&self) -> net::Result<Dns> {
        let running = self.running()?;
        Ok(Dns {
            servers: vec![dns_address(&running.layout).to_string()],
            searches: vec![running.node.search_domain().to_owned()],
            options: vec![],
        })
    }

    /// Returns whether `address` is in the fleet's network, but no longer in this agent's range.
    ///
    /// A driver lists a run with such an address as [starting](crate::fleet::State::Starting), and
    /// attaches it again in its `start`, which gives it a new one.
    pub fn is_stale(&self, address: IpAddr) -> bool {
        self.running.get().is_some_and(|running| {
            let is_own = running.ranges.get().iter().any(|r| r.contains(&address));
            running.layout.range.contains(&address) && !is_own
        })
    }

    /// Removes the network of an agent that is not running from the machine.
    pub async fn purge(self, env: &Env) -> Result<()> {
        let Some(id) = saved::read_id(&self.directory)? else {
            return Ok(());
        };
        let options = NetworkOptions::new(id, &self.directory);
        ManagedNetwork::purge(env, &options)
            .await
            .map_err(|e| failed("remove", e))?;

        let path = self.directory.join(saved::FILE);
        match std::fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(saved::failed("remove", &path, e)),
            _ => Ok(()),
        }
    }

    /// Gives the network some time to start, so that adopting a run does not fail at first.
    pub(super) async fn settle(&self, env: &Env) {
        // The health check has the reason for a timeout.
        let _ = env
            .timeout(START_TIMEOUT, self.is_confirmed.other_than(&false))
            .await;
    }

    /// Returns the address at which other agents reach this one, once the network runs.
    pub(super) fn advertised_address(&self) -> Option<IpAddr> {
        self.running.get()?.node.advertised().via.first().copied()
    }

    /// Returns a stream that yields when addresses may have become [stale](Self::is_stale).
    pub(in crate::fleet) fn range_changes(&self) -> BoxStream<'static, ()> {
        let next = |(network, known): (Self, Vec<IpNet>)| async move {
            network.is_confirmed.other_than(&false).await;
            let ranges = network.running.get()?.ranges.other_than(&known).await;
            Some(((), (network, ranges)))
        };
        futures::stream::unfold((self.clone(), vec![]), next).boxed()
    }

    /// Offers no more work than can be attached.
    pub(super) fn limit(&self, offer: &mut Offer) {
        offer.is_failing |= !self.is_confirmed.get();
        for range in self
            .running
            .get()
            .iter()
            .flat_map(|running| running.ranges.get())
        {
            let bits = (range.max_prefix_len() - range.prefix_len()).min(32);
            offer.work = offer.work.min((1 << bits) - RESERVED_ADDRESSES);
        }
    }

    /// Returns the plugin, or else lets `defer` record the call.
    fn plugin_or(&self, defer: impl FnOnce(&mut Deferred)) -> Option<Arc<dyn NetworkPlugin>> {
        let mut deferred = lock(&self.deferred);
        self.plugin().inspect_err(|_| defer(&mut deferred)).ok()
    }

    /// Makes the deferred calls. It must succeed before anything is attached.
    async fn catch_up(&self) -> net::Result<()> {
        let plugin = self.plugin()?;
        let deferred = lock(&self.deferred).clone();
        if let Some(live) = &deferred.live {
            plugin.gc(live).await?;
        }
        for key in &deferred.detached {
            plugin.detach(key, None, None).await?;
        }
        *lock(&self.deferred) = Deferred::default();
        Ok(())
    }

    fn confirmed_plugin(&self) -> net::Result<Arc<dyn NetworkPlugin>> {
        let plugin = self.plugin()?;
        if !self.is_confirmed.get() {
            let why = "no server has confirmed it; see the agent's health check `network`";
            return Err(net::Error::new(
                net::ErrorKind::NotReady(why.into()),
                "use",
                "the fleet's network",
            ));
        }
        Ok(plugin)
    }

    /// Returns the running network, and first starts it from `known`.
    async fn start(&self, env: &Env, known: &Saved, servers: Vec<IpAddr>) -> Result<&Running> {
        if let Some(running) = self.running.get() {
            return Ok(running);
        }
        let layout = known.layout;
        let id = saved::read_or_create_id(env, &self.directory).await?;
        // Under an identity of its own, a second agent on the machine is refused the DNS address.
        let mut options = NetworkOptions::new(id, &self.directory)
            .with_cluster(id.to_string().as_bytes(), vec![layout.range])
            .with_dns(DOMAIN, vec![dns_address(&layout)])
            .with_servers(servers);
        if layout.is_encrypted {
            options = options.with_overlay(OverlayKind::WireGuard);
        }
        if let Some(address) = self.address {
            options = options.with_addresses(Latest::new(vec![address]));
        }
        if !self.adds_firewall_rules {
            options = options.without_firewall_rules();
        }

        let node = ManagedNetwork::start(env, options, known.topology.clone()).await;
        let node = node.map_err(|error| failed("start", error))?;
        Ok(self.running.get_or_init(|| Running {
            layout,
            ranges: Latest::new(known.topology.own.pods.clone()),
            node,
        }))
    }

    fn running(&self) -> net::Result<&Running> {
        self.running.get().ok_or_else(|| {
            let why = "it starts once an agent that has it from `with_network` gets a range";
            net::Error::new(
                net::ErrorKind::NotReady(why.into()),
                "use",
                "the fleet's network",
            )
        })
    }

    fn plugin(&self) -> net::Result<Arc<dyn NetworkPlugin>> {
        Ok(self.running()?.node.plugin())
    }
}

#[async_trait]
impl NetworkPlugin for AgentNetwork {
    fn capabilities(&self) -> Capabilities {
        self.plugin()
            .map(|plugin| plugin.capabilities())
            .unwrap_or_default()
    }

    async fn status(&self) -> net::Result<()> {
        self.confirmed_plugin()?.status().await
    }

    async fn attach(&self, request: &AttachRequest) -> net::Result<Attachment> {
        self.confirmed_plugin()?.attach(request).await
    }

    async fn check(&self, attachment: &Attachment) -> net::Result<()> {
        self.plugin()?.check(attachment).await
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> net::Result<()> {
        match self.plugin_or(|later| later.detached.extend([key.clone()])) {
            Some(plugin) => plugin.detach(key, place, attachment).await,
            None => Ok(()),
        }
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> net::Result<Vec<AttachKey>> {
        match self.plugin_or(|later| later.live = Some(live.clone())) {
            Some(plugin) => plugin.gc(live).await,
            None => Ok(vec![]),
        }
    }

    async fn teardown(&self) -> net::Result<()> {
        self.plugin()?.teardown().await
    }
}

fn dns_address(layout: &Layout) -> IpAddr {
    match layout.range.network() {
        IpAddr::V4(first) => first.saturating_add(DNS_OFFSET).into(),
        IpAddr::V6(first) => first.saturating_add(u128::from(DNS_OFFSET)).into(),
    }
}

fn failed(op: &'static str, cause: net::Error) -> Error {
    Error::new(ErrorKind::Failed, op, "the network", cause)
}
