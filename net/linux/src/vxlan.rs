//! A VXLAN overlay that is compatible with flannel's.

mod device;
mod guard;
mod paths;

use crate::{
    HostGateway, Nft, NodeId,
    annotations::{self, Annotations},
    family::Family,
    host_gateway::{Warnings, first_error},
    netlink::{Netlink, with_netlink},
};
use async_trait::async_trait;
use guard::Guard;
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{NodeRoute, Overlay, Result};
use paths::Paths;
use std::{io, net::IpAddr, sync::Arc};
use tokio::sync::Mutex;

const PORT: u16 = 8472;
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
    settings: Settings,
    nft: Option<Nft>,
    /// The blocking threads hold the lock too, so that a dropped call ends before the next begins.
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug)]
struct Settings {
    id: NodeId,
    addresses: Vec<IpAddr>,
    direct_routing: bool,
    mtu: Option<u32>,
}

#[derive(Debug, Default)]
struct State {
    /// The node's pod ranges, once they are known.
    pods: Option<Vec<IpNet>>,
    guard: Guard,
    warned: Warnings,
}

impl Vxlan {
    /// Creates the overlay of the node `id`. The first of `node_addresses` in each family that is
    /// not loopback is its tunnel endpoint. Nothing changes before the first call.
    pub fn new(env: &Env, id: NodeId, node_addresses: Vec<IpAddr>) -> Self {
        Self {
            env: env.clone(),
            settings: Settings {
                id,
                addresses: node_addresses,
                direct_routing: false,
                mtu: None,
            },
            nft: None,
            state: Arc::default(),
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
    pub fn with_direct_routing(mut self, direct_routing: bool) -> Self {
        self.settings.direct_routing = direct_routing;
        self
    }

    /// Sets the MTU inside the tunnel, in bytes, for a path that carries less than the node's link.
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.settings.mtu = Some(mtu);
        self
    }

    /// Returns the MTU that pods should have: that of [`with_mtu`](Self::with_mtu), or else that
    /// of the node's link less the tunnel's headers.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    pub async fn pod_mtu(&self) -> Result<u32> {
        let settings = self.settings.clone();
        let read = move |netlink: &Netlink| settings.pod_mtu(netlink);
        with_netlink(&self.env, "read", "the MTU of the node's link", read).await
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
}

#[async_trait]
impl Overlay for Vxlan {
    fn mtu(&self, underlay: u32) -> u32 {
        self.settings.inner_mtu(underlay)
    }

    async fn configure(&self, own: &NodeRoute) -> Result<Annotations> {
        self.state.lock().await.pods = Some(own.pods.clone());
        let (addresses, direct) = (&self.settings.addresses, self.settings.direct_routing);
        Ok(annotations::of_vxlan(own, addresses, direct))
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let state = self.state.clone().lock_owned().await;
        let (settings, peers) = (self.settings.clone(), peers.to_vec());
        let prepared = with_netlink(&self.env, "reconcile", "VXLAN", move |netlink| {
            let pods = state.pods.clone().unwrap_or_default();
            Ok((Paths::prepare(netlink, settings, pods, peers)?, state))
        });
        let ((paths, rules), mut state) = prepared.await?;
        let guard = match &self.nft {
            Some(nft) => state.guard.ensure(nft, self.settings.id, &rules).await,
            None => Ok(()),
        };
        let unguarded = (self.nft.is_none() && !rules.local.is_empty()).then(|| {
            format!("anyone who reaches UDP port {PORT} can send to pods: install nftables")
        });
        let guarded = guard.is_ok();
        let applied = with_netlink(&self.env, "reconcile", "VXLAN", move |netlink| {
            let (mut warnings, result) = paths.apply(netlink, state.pods.as_deref(), guarded);
            warnings.extend(unguarded);
            state.warned.replace(warnings);
            result
        });
        guard.and(applied.await)
    }

    async fn teardown(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        state.guard = Guard::Unknown;
        Self::purge(&self.env, self.settings.id, self.nft.as_ref()).await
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
pub(crate) mod tests;
