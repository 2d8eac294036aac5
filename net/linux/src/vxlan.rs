//! A VXLAN overlay that is compatible with flannel's.

mod device;
mod guard;
mod paths;
mod probe;

use crate::{
    HostGateway, Nft, NodeId,
    annotations::{self, Annotations, DirectRouting},
    family::Family,
    host_gateway::{Warnings, first_error},
    netlink::{Netlink, with_netlink},
};
use async_trait::async_trait;
use guard::Guard;
use ipnet::IpNet;
use luthier_env::{Env, lock};
use luthier_net::{Error, NodeRoute, Overlay, Result};
use paths::Paths;
use probe::Prober;
use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    sync::{Arc, MutexGuard},
};
use tokio::sync::{Mutex, Notify};

pub(crate) const PORT: u16 = 8472;
/// The outer IP, UDP and VXLAN headers, and the inner Ethernet header.
const IPV4_OVERHEAD_BYTES: u32 = 50;
const IPV6_OVERHEAD_BYTES: u32 = 70;

/// An [`Overlay`] that tunnels pod traffic in UDP, so that nodes need not share a link.
///
/// Packets and node annotations are those of flannel's vxlan backend: VNI 1 on UDP port 8472, IPv4
/// pods over IPv4 and IPv6 pods over IPv6.
///
/// # Expected flow
/// [`configure`](Overlay::configure) returns the node's annotations. The caller gets them to the
/// other nodes, and passes theirs to [`reconcile`](Overlay::reconcile).
///
/// # Guarantees
/// - Each call compares the kernel's state with the peers, so it also repairs it. A new process
///   takes the tunnel over without interrupting it.
/// - The port is open only while a peer outside this network namespace has a tunnel endpoint.
/// - With [`with_nft`](Self::with_nft) the port accepts packets only from the addresses of such
///   peers, and pods cannot send to it through masquerading.
/// - A peer without valid annotations gets a direct route if it is on a link of this node, and
///   otherwise one warning. The other peers are not affected.
/// - The tunnel's MTU follows that of the node's link.
///
/// # Caveats
/// - Packets are neither encrypted nor authenticated: any host that can forge a node's address can
///   send into the pod network.
/// - The node's own packets to remote pods come from the network address of its pod range.
/// - A network namespace has one tunnel. The first node that needs it owns it, and it serves the
///   other nodes there that have the same cluster and address.
///
/// # Examples
///
/// ```
/// use luthier_env::Env;
/// use luthier_net::{NodeRoute, Overlay};
/// use luthier_net_linux::{NodeId, Vxlan};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let addresses = vec![[192, 0, 2, 1].into()];
/// let overlay = Vxlan::new(&Env::real(), NodeId::new(1), addresses.clone());
/// assert_eq!(overlay.mtu(1500), 1450);
///
/// let own = NodeRoute::new("a", vec!["10.42.0.0/24".parse().unwrap()], addresses);
/// let annotations = overlay.configure(&own).await.unwrap();
/// assert_eq!(annotations["flannel.alpha.coreos.com/public-ip"].as_deref(), Some("192.0.2.1"));
/// # });
/// ```
#[derive(Debug)]
pub struct Vxlan {
    env: Env,
    settings: std::sync::Mutex<Settings>,
    nft: Option<Nft>,
    /// The blocking threads hold the lock too, so that a dropped call ends before the next begins.
    state: Arc<Mutex<State>>,
    paths_changed: Arc<Notify>,
}

#[derive(Clone, Debug)]
struct Settings {
    id: NodeId,
    addresses: Vec<IpAddr>,
    follows_addresses: bool,
    direct_routing: DirectRouting,
    mtu: Option<u32>,
}

#[derive(Debug, Default)]
struct State {
    /// The node itself, once it is known.
    own: Option<NodeRoute>,
    /// The ranges of the peers that had published no backend at the last reconciliation.
    unannounced: BTreeSet<IpNet>,
    prober: Prober,
    guard: Guard,
    warned: Warnings,
}

impl Vxlan {
    /// Creates the overlay of the node `id`. The first of `node_addresses` in each family that is
    /// not loopback is its tunnel endpoint. Nothing changes before the first call.
    pub fn new(env: &Env, id: NodeId, node_addresses: Vec<IpAddr>) -> Self {
        Self {
            env: env.clone(),
            settings: std::sync::Mutex::new(Settings {
                id,
                addresses: node_addresses,
                follows_addresses: false,
                direct_routing: DirectRouting::Never,
                mtu: None,
            }),
            nft: None,
            state: Arc::default(),
            paths_changed: Arc::default(),
        }
    }

    /// Guards the port with an nftables table. Without it anyone can send into the tunnel, which
    /// is logged as a warning.
    pub fn with_nft(mut self, nft: Nft) -> Self {
        self.nft = Some(nft);
        self
    }

    /// Sets whether to route to peers on the same link without the tunnel, as [`HostGateway`] does.
    /// It applies to peers that do the same, which they publish in the annotation
    /// `luthier.dev/direct-routing`. The default is `false`.
    ///
    /// The link must carry pod addresses, which those of most clouds do not.
    /// [`with_probed_routing`](Self::with_probed_routing) finds out whether it does.
    pub fn with_direct_routing(self, direct_routing: bool) -> Self {
        self.settings().direct_routing = if direct_routing {
            DirectRouting::Always
        } else {
            DirectRouting::Never
        };
        self
    }

    /// Routes without the tunnel to those peers on the same link that an ICMP echo between pod
    /// addresses has reached. It replaces [`with_direct_routing`](Self::with_direct_routing), works
    /// with peers that use that, and needs `CAP_NET_RAW`.
    ///
    /// From the first `reconcile` until the overlay is dropped, tasks send and answer the probes,
    /// and move the routes.
    ///
    /// # Guarantees
    /// - Both ends leave the tunnel within a round trip of each other, and only while neither has a
    ///   masqueraded connection to the other's pods, which the change would end.
    /// - A direct route, also that of an earlier process, stays until three probes in a row are
    ///   answered through the tunnel and not on the link.
    ///
    /// # Bounds
    /// Each pod range on a link is probed every 5 seconds, or with more than 125 of them at 25 a
    /// second. With retries, at most 50 probes a second go on the links. Until a peer answers,
    /// a ping between the nodes' own addresses precedes each IPv4 probe.
    pub fn with_probed_routing(self) -> Self {
        self.settings().direct_routing = DirectRouting::Probed;
        self
    }

    /// Moves the tunnel endpoints to the node's addresses as [`configure`](Overlay::configure) gets
    /// them, whenever the machine has those. Without it they stay as given to [`new`](Self::new).
    pub fn with_changing_addresses(self) -> Self {
        self.settings().follows_addresses = true;
        self
    }

    /// Sets the MTU inside the tunnel, in bytes, for a path that carries less than the node's link.
    pub fn with_mtu(self, mtu: u32) -> Self {
        self.settings().mtu = Some(mtu);
        self
    }

    /// Returns the MTU that pods should have: that of [`with_mtu`](Self::with_mtu), or else that
    /// of the node's link less the tunnel's headers.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    pub async fn pod_mtu(&self) -> Result<u32> {
        let settings = self.settings().clone();
        let read = move |netlink: &Netlink| settings.pod_mtu(netlink);
        with_netlink(&self.env, "read", "the MTU of the node's link", read).await
    }

    /// Waits until a route to a peer has changed since the last call returned. One task at a time
    /// may wait.
    ///
    /// A [`PodNetwork`](crate::PodNetwork) masquerades packets to the nodes behind the tunnel, so
    /// call its [`resync`](crate::PodNetwork::resync) then.
    pub async fn paths_changed(&self) {
        self.paths_changed.notified().await;
    }

    /// Removes the tunnel of the node `id` and its table, and keeps direct routes. Call it when
    /// another overlay takes over. Succeeds if there is no tunnel.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    pub async fn close(env: &Env, id: NodeId, nft: Option<&Nft>) -> Result<()> {
        // The devices go before the table, which guards them.
        with_netlink(env, "tear down", "VXLAN", move |netlink| {
            let [v4, v6] = Family::ALL.map(|family| device::delete(netlink, id, family));
            first_error(v4, v6)
        })
        .await?;
        match nft {
            Some(nft) => nft.delete_table("inet", &guard::table(id)).await,
            None => Ok(()),
        }
    }

    /// Removes the tunnel, the table and all routes to peers of the node `id`.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    pub async fn purge(env: &Env, id: NodeId, nft: Option<&Nft>) -> Result<()> {
        let closed = Self::close(env, id, nft).await;
        closed.and(HostGateway::new(env, id).teardown().await)
    }

    /// Returns the names of other programs' interfaces, such as `flannel.1`, beside which the
    /// tunnel cannot be opened.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    #[doc(hidden)]
    pub async fn conflicting_interfaces(env: &Env) -> Result<Vec<String>> {
        with_netlink(env, "list", "VXLAN interfaces", device::conflicting).await
    }

    fn settings(&self) -> MutexGuard<'_, Settings> {
        lock(&self.settings)
    }

    /// Adopts the addresses of `own` if the machine has them. Otherwise they are those of an
    /// earlier run, which the node has yet to replace.
    async fn follow_addresses(&self, own: &NodeRoute) -> Result<()> {
        let settings = self.settings().clone();
        if !settings.follows_addresses || own.via.is_empty() || own.via == settings.addresses {
            return Ok(());
        }

        let held = with_netlink(&self.env, "configure", "VXLAN", Netlink::addresses).await?;
        let is_held = |address: &IpAddr| held.iter().any(|(_, a)| a.addr() == *address);
        if own.via.iter().all(|a| a.is_loopback() || is_held(a)) {
            self.settings().addresses = own.via.clone();
        }
        Ok(())
    }
}

#[async_trait]
impl Overlay for Vxlan {
    fn mtu(&self, underlay: u32) -> u32 {
        self.settings().inner_mtu(underlay)
    }

    async fn configure(&self, own: &NodeRoute) -> Result<Annotations> {
        self.state.lock().await.own = Some(own.clone());
        self.follow_addresses(own).await?;

        let settings = self.settings();
        let direct = settings.direct_routing;
        Ok(annotations::of_vxlan(own, &settings.addresses, direct))
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let mut state = self.state.clone().lock_owned().await;
        let settings = self.settings().clone();
        let id = settings.id;
        let peers = peers.to_vec();
        let now = self.env.now();
        let prepared = with_netlink(&self.env, "reconcile", "VXLAN", move |netlink| {
            let prepared = Paths::prepare(netlink, settings, &mut state, peers, now)?;
            Ok((prepared, state))
        });
        let ((paths, rules), mut state) = prepared.await?;

        let guard = match &self.nft {
            Some(nft) => state.guard.ensure(nft, id, &rules).await,
            None => Ok(()),
        };
        let guarded = guard.is_ok();
        let applied = with_netlink(&self.env, "reconcile", "VXLAN", move |netlink| {
            Ok((paths.apply(netlink, &mut state, guarded), state))
        });
        let (mut applied, mut state) = applied.await?;
        if applied.has_changed {
            self.paths_changed.notify_one();
        }

        let context = probe::Context {
            env: self.env.clone(),
            id,
            state: Arc::downgrade(&self.state),
            paths_changed: self.paths_changed.clone(),
        };
        if let Err(error) = state.prober.run(&context) {
            let warning = format!("cannot probe the link, so new peers get VXLAN: {error}");
            applied.warnings.insert(warning);
        }
        if self.nft.is_none() && !rules.local.is_empty() {
            applied.warnings.insert(format!(
                "anyone who reaches UDP port {PORT} can send to pods: install nftables"
            ));
        }
        state.warned.replace(applied.warnings);
        let routed = applied.result;
        guard.and(routed.map_err(|e| Error::io("reconcile", "VXLAN", e)))
    }

    async fn teardown(&self) -> Result<()> {
        let id = self.settings().id;
        let mut state = self.state.lock().await;
        state.guard = Guard::Unknown;
        state.prober = Prober::default();
        Self::purge(&self.env, id, self.nft.as_ref()).await
    }
}

impl Settings {
    fn endpoint(&self, family: Family) -> Option<IpAddr> {
        annotations::endpoint(self.addresses.iter().copied(), family)
    }

    fn inner_mtu(&self, underlay: u32) -> u32 {
        let overhead = match self.endpoint(Family::V6) {
            Some(_) => IPV6_OVERHEAD_BYTES,
            None => IPV4_OVERHEAD_BYTES,
        };
        self.mtu.unwrap_or(underlay.saturating_sub(overhead))
    }

    fn pod_mtu(&self, netlink: &Netlink) -> io::Result<u32> {
        let endpoints = Family::ALL.into_iter().filter_map(|f| self.endpoint(f));
        let links = endpoints.map(|address| device::underlay_mtu(netlink, address));
        let smallest = links.collect::<io::Result<Vec<_>>>()?.into_iter().min();
        Ok(self.inner_mtu(smallest.unwrap_or(device::ETHERNET_MTU_BYTES)))
    }
}

#[cfg(test)]
mod tests;
