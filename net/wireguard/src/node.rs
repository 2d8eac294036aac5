//! The state of a node, and the blocking calls that make the kernel match it.

mod probing;
mod report;

pub(crate) use probing::run_probes;

use crate::{
    announcement::Announcement,
    events::Events,
    filter::Rules,
    key::PublicKey,
    key_file::KeyFile,
    link,
    options::{ETHERNET_MTU_BYTES, Lane, WireGuardOptions},
    paths::Paths,
    plan::{self, Plan},
    routes::{self, Route, Routes},
    tunnels::Tunnels,
};
use luthier_env::{Env, MonotonicTime};
use luthier_net::{NodeRoute, Result};
use luthier_net_linux::netlink::Netlink;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// While the peers keep changing, the kernel's state is read only this often.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Node {
    env: Env,
    options: WireGuardOptions,
    keys: KeyFile,
    /// The sockets for which the thread of the probes waits.
    events: Arc<Events>,
    /// A socket in the node's network namespace.
    netlink: Netlink,
    own: Option<NodeRoute>,
    mtu: u32,
    tunnels: Option<Tunnels>,
    /// `None` until the first reconciliation, before which the peers of an earlier process stay.
    plan: Option<Plan>,
    paths: Paths,
    /// The names of the peers that are routed through the relayed interface.
    relayed: BTreeSet<String>,
    /// The routes in the kernel.
    routes: BTreeSet<Route>,
    /// The time at which the kernel's state was read, or `None` if it may differ from this.
    repaired: Option<MonotonicTime>,
    /// The last handshake with each peer, which the kernel forgets when a session is restarted.
    handshakes: BTreeMap<String, SystemTime>,
    /// The last failure outside a call, which has been logged.
    last_warning: Option<String>,
}

/// The outcome of a reconciliation, and what the nftables table needs.
#[derive(Debug)]
pub(crate) struct Reconciled {
    pub(crate) result: io::Result<()>,
    /// `None` while the node's own ranges are unknown.
    pub(crate) rules: Option<Rules>,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) is_repair: bool,
}

impl Node {
    /// Brings the interfaces up, and routes the cluster's ranges to them.
    pub(crate) fn open(
        env: &Env,
        options: WireGuardOptions,
        keys: KeyFile,
        events: Arc<Events>,
    ) -> io::Result<Self> {
        let netlink = Netlink::open()?;
        let earlier = netlink.link(&Lane::Direct.interface(options.id))?;
        let earlier_mtu = earlier.filter(|link| link.up).map(|link| link.mtu);
        let mut node = Self {
            env: env.clone(),
            keys,
            events,
            netlink,
            own: None,
            mtu: earlier_mtu.unwrap_or(options.tunnel_mtu(ETHERNET_MTU_BYTES)),
            tunnels: None,
            plan: None,
            paths: Paths::new(options.probe_interval, env.fresh_rng("wireguard-probes")),
            relayed: BTreeSet::new(),
            routes: BTreeSet::new(),
            repaired: None,
            handshakes: BTreeMap::new(),
            last_warning: None,
            options,
        };
        node.ensure_tunnels()?;

        let wanted = node
            .numbers()
            .direct(&node.options.cluster, std::iter::empty());
        routes::replace(&node.netlink, &BTreeSet::new(), &wanted)?;
        Ok(node)
    }

    pub(crate) fn rotate_key(&mut self) -> Result<PublicKey> {
        self.keys.start_rotation(&self.env)
    }

    /// Adopts the node's own ranges and addresses, and returns what it must publish.
    pub(crate) fn configure(&mut self, own: NodeRoute) -> io::Result<Announcement> {
        let options = &self.options;
        if let Some(address) = own
            .via
            .iter()
            .find(|a| plan::is_in_cluster(options, (**a).into()))
        {
            return Err(io::Error::other(format!(
                "the node's address {address} is in a pod range of the cluster; use other ranges"
            )));
        }
        self.mtu = options.tunnel_mtu(link::underlay_mtu(&self.netlink, &own.via)?);
        self.advance_rotation(&own);

        let key = self.keys.to_publish();
        let external = &self.options.external_addresses;
        let announcement = Announcement::of_own(key, &own, external, self.options.port);
        self.own = Some(own);
        self.ensure_tunnels()?;
        Ok(announcement)
    }

    fn advance_rotation(&mut self, own: &NodeRoute) {
        let published = Announcement::of(own).map(|announcement| announcement.public_key);
        if published.is_ok_and(|key| self.keys.finish_rotation(key)) {
            tracing::info!("the WireGuard key is now {}", self.keys.current().public);
            self.paths.restart(self.env.now());
            self.events.wake();
            return;
        }

        // The old key still works, so a full disk is no reason to fail.
        let lifetime = self.options.key_lifetime;
        let now = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.env.wall().0);
        // A key without a lifetime may be in the configuration of a peer with stock WireGuard.
        if lifetime.is_some()
            && let Err(error) = self.keys.follow_clock(&self.env, now)
        {
            self.warn(format!(
                "cannot record the use of the WireGuard key: {error}"
            ));
        }
        if lifetime.is_some_and(|lifetime| self.keys.is_older_than(&self.env, lifetime))
            && let Err(error) = self.rotate_key()
        {
            self.warn(format!("cannot replace the WireGuard key: {error}"));
        }
    }

    /// Opens the interfaces unless they are open, and gives them their settings.
    fn ensure_tunnels(&mut self) -> io::Result<()> {
        if let Some(tunnels) = &self.tunnels
            && !tunnels.are_intact(&self.netlink)?
        {
            tracing::warn!("a WireGuard interface was deleted; restoring it");
            self.tunnels = None;
        }

        let key = self.keys.current();
        let tunnels = match &mut self.tunnels {
            Some(tunnels) => tunnels,
            none => {
                self.repaired = None;
                self.paths.restart(self.env.now());
                let opened =
                    Tunnels::open(&self.env, &self.netlink, &self.options, key, &self.events);
                none.insert(opened?)
            }
        };
        let addresses = self
            .own
            .as_ref()
            .map(|own| plan::tunnel_addresses(&own.pods));
        tunnels.configure(&self.netlink, key, self.mtu, addresses.as_deref())
    }

    pub(crate) fn reconcile(&mut self, nodes: &[NodeRoute]) -> Reconciled {
        let is_first = self.plan.is_none();
        let before = self.plan.take().unwrap_or_default();
        let own_key = self.keys.current().public;
        let plan = Plan::new(&self.options, self.own.as_ref(), own_key, nodes, &before);
        report::log_problems(&before, &plan);

        // A call without a change is the caller's periodic repair.
        let now = self.env.now();
        let is_stale = self.repaired.is_none_or(|at| now - at >= REPAIR_INTERVAL);
        let is_repair = is_stale || plan == before;
        let opened = if is_repair {
            self.ensure_tunnels()
        } else {
            Ok(())
        };

        // Each step is tried, so that a removed peer loses access whatever else fails.
        let tunnels = self.tunnels.as_mut();
        let peered = tunnels.map_or(Ok(()), |tunnels| {
            tunnels.set_peers(&before, &plan, is_repair)
        });
        self.set_targets(now, &before, &plan);
        let routed = self.set_routes(&plan, is_first, is_repair);
        let result = opened.and(peered).and(routed);
        if result.is_err() {
            self.repaired = None;
        } else if is_repair {
            self.repaired = Some(now);
        }

        let rules = self.own.as_ref().map(|own| Rules {
            id: self.options.id,
            port: self.options.port,
            relayed_mtu: self.options.relayed_mtu(self.mtu),
            own: own.pods.clone(),
            cover: plan.cover(&self.options),
        });
        let addresses = plan.addresses().collect();
        self.handshakes
            .retain(|name, _| plan.peers.contains_key(name));
        self.plan = Some(plan);
        Reconciled {
            result,
            rules,
            addresses,
            is_repair,
        }
    }

    fn set_targets(&mut self, now: MonotonicTime, before: &Plan, plan: &Plan) {
        for key in before.peers.values().filter_map(|peer| peer.key) {
            if plan
                .by_key(key)
                .is_none_or(|(_, peer)| peer.target.is_none())
            {
                self.paths.remove(key);
            }
        }
        for peer in plan.peers.values() {
            if let (Some(key), Some(target)) = (peer.key, &peer.target)
                && self.paths.target(key) != Some(target)
            {
                self.paths.set(now, key, target.clone());
            }
        }
        self.events.wake();
    }

    fn set_routes(&mut self, plan: &Plan, is_first: bool, is_repair: bool) -> io::Result<()> {
        let numbers = self.numbers();
        if is_repair {
            self.routes = numbers.list(&self.netlink)?;
        }

        let mut wanted = numbers.direct(&plan.cover(&self.options), plan.addresses());
        let was_relayed = std::mem::take(&mut self.relayed);
        for (name, peer) in plan.peers.iter().filter(|(_, peer)| peer.target.is_some()) {
            // The kernel's WireGuard has gone on carrying the relayed paths of an earlier process.
            let relayed = || numbers.relayed(&peer.pods, &peer.addresses);
            if was_relayed.contains(name) || (is_first && !relayed().is_disjoint(&self.routes)) {
                self.relayed.insert(name.clone());
                wanted.extend(relayed());
            }
        }
        let routed = routes::replace(&self.netlink, &self.routes, &wanted);
        self.routes = wanted;

        let Some(own) = &self.own else {
            return routed;
        };
        let sources = if self.options.routes_node_addresses {
            &own.pods[..]
        } else {
            &[]
        };
        routed.and(numbers.set_rules(&self.netlink, sources))
    }

    /// Stops using the interfaces and forgets the peers, before all is removed from the kernel.
    pub(crate) fn close(&mut self) {
        self.tunnels = None;
        self.plan = None;
        self.paths = Paths::new(
            self.options.probe_interval,
            self.env.fresh_rng("wireguard-probes"),
        );
        self.relayed.clear();
        self.repaired = None;
    }

    fn numbers(&self) -> Routes {
        Routes::new(self.options.id, self.tunnels.as_ref().map(Tunnels::links))
    }

    fn warn(&mut self, warning: String) {
        if self.last_warning.as_ref() != Some(&warning) {
            tracing::warn!("{warning}");
            self.last_warning = Some(warning);
        }
    }
}
