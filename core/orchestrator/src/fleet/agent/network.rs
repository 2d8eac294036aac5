//! An agent's part of the fleet's network.

mod follower;
mod saved;

pub(super) use follower::follow;

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    network::Layout,
};
use async_trait::async_trait;
use ipnet::IpAdd;
use luthier_env::Env;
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
    sync::{Arc, OnceLock},
};

const DOMAIN: &str = "fleet.internal";
/// The place of the DNS address in the network's range.
const DNS_OFFSET: u32 = 10;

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
/// It is a [`ManagedNetwork`], with the same guarantees and caveats.
#[derive(Clone, Debug)]
#[must_use]
pub struct AgentNetwork {
    directory: PathBuf,
    address: Option<IpAddr>,
    adds_firewall_rules: bool,
    running: Arc<OnceLock<Running>>,
}

#[derive(Debug)]
struct Running {
    layout: Layout,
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
        Ok(self.running.get_or_init(|| Running { layout, node }))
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
        self.plugin()?.status().await
    }

    async fn attach(&self, request: &AttachRequest) -> net::Result<Attachment> {
        self.plugin()?.attach(request).await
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
        self.plugin()?.detach(key, place, attachment).await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> net::Result<Vec<AttachKey>> {
        self.plugin()?.gc(live).await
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
