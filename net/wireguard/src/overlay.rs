//! The [`Overlay`].

use crate::{
    events::{Events, Thread},
    filter::{self, Filter},
    key::PublicKey,
    key_file::KeyFile,
    link,
    node::{Node, run_probes},
    options::{Lane, WireGuardOptions},
    routes::{self, Routes},
    status::MeshStatus,
};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::{Env, lock};
use luthier_macros::compiled_once;
use luthier_net::{Error, ErrorKind, NodeRoute, Overlay, Result};
use luthier_net_linux::{Nft, NodeId, Vxlan, netlink::with_netlink};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

const SUBJECT: &str = "WireGuard";

/// An [`Overlay`] that encrypts the traffic between nodes, and finds a path between any two of
/// them that both reach a third.
///
/// # Expected flow
/// [`open`](Self::open) it before any pod starts. [`configure`](Overlay::configure) returns the
/// node's annotations, which the caller gets to all nodes, this one included. Call it and then
/// [`reconcile`](Overlay::reconcile) after each change, and every few seconds to repair what other
/// programs have changed.
///
/// # Guarantees
/// - From `open` until [`teardown`](Overlay::teardown), a packet for the cluster's pod ranges
///   leaves the node encrypted or not at all, even after the process has failed or was killed. From
///   the first `reconcile`, so does one from a pod or through a Service to a peer's own address.
/// - A packet is accepted only from the peer that has its source address. A relay can neither read
///   nor forge it.
/// - A peer that `reconcile` leaves out has no access once the call returns.
/// - The private key is in one file, which only its owner can read.
/// - A fault in one peer's annotations or ranges affects only that peer. Of two that have the same
///   key, range or address, the one that had it keeps it, and otherwise the first in the slice.
/// - The packets for a peer without a key are dropped. One with an empty name may list any number
///   of addresses for that purpose, such as those of nodes that have just been removed.
/// - A change of peers changes only their entries in the kernel.
///
/// # Assumptions
/// - Whoever carries the annotations lets a node change only its own.
/// - A host firewall accepts the UDP port, and everything on the [`interfaces`](Self::interfaces).
///
/// # Caveats
/// - A network namespace can have one such node.
/// - The machine's own connections to a peer's address do not use the tunnel, even if the peer
///   passes them to a pod. Those to pods come from the network address of its pod range.
/// - A change between a direct and a relayed path ends the masqueraded connections on it.
/// - In userspace, traffic stops while the process is down. With either implementation, so does
///   the traffic that this node relays, until the two ends have found another relay.
#[derive(Debug)]
pub struct WireGuard {
    /// First, so that it has ended when the node is dropped.
    _prober: Thread,
    env: Env,
    options: WireGuardOptions,
    nft: Nft,
    node: Arc<Mutex<Node>>,
    /// The lock serializes the calls. Their blocking threads hold it too, so that a dropped call
    /// ends before the next begins.
    filter: Arc<AsyncMutex<Filter>>,
}

impl WireGuard {
    /// [Blocks](Self::block) the cluster's ranges, reads or creates the node's key, and takes over
    /// or creates its interfaces. It starts up to six threads, which end when it is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] for invalid options, [`ErrorKind::Corrupt`] for a damaged key
    /// file, and [`ErrorKind::Denied`] without `CAP_NET_ADMIN`. [`ErrorKind::Failed`] if the port
    /// is taken, or if the kernel has neither WireGuard nor TUN.
    #[compiled_once(Self)]
    pub async fn open(env: &Env, options: WireGuardOptions, nft: Nft) -> Result<Self> {
        if let Some(why) = options.refusal() {
            return Err(Error::new(ErrorKind::Unsupported(why), "open", SUBJECT));
        }
        Self::block(env, options.id, &options.cluster, Some(&nft)).await?;

        let thread_env = env.clone();
        let opened = env.blocking(move || {
            let keys = KeyFile::open(&thread_env, &options.directory)?;
            Self::start(thread_env, options, nft, keys).map_err(|e| Error::io("open", SUBJECT, e))
        });
        opened
            .await
            .map_err(|e| Error::io("open", SUBJECT, io::Error::other(e)))?
    }

    fn start(env: Env, options: WireGuardOptions, nft: Nft, keys: KeyFile) -> io::Result<Self> {
        let events = Events::new()?;
        let node = Node::open(&env, options.clone(), keys, events.clone())?;
        let node = Arc::new(Mutex::new(node));

        let probed = node.clone();
        let prober = Thread::start("wg-probe", events, move |events| {
            run_probes(&probed, events);
        })?;
        Ok(Self {
            _prober: prober,
            env,
            options,
            nft,
            node,
            filter: Arc::default(),
        })
    }

    /// Makes the node `id` drop the packets for the ranges `cluster` that have no other route, and
    /// removes its VXLAN tunnel and host-gw routes. Idempotent.
    ///
    /// Call it if pods may run before [`open`](Self::open) can be called.
    ///
    /// # Errors
    /// If a route cannot be added or removed. Retry the call.
    pub async fn block(env: &Env, id: NodeId, cluster: &[IpNet], nft: Option<&Nft>) -> Result<()> {
        let cluster = Vec::from_iter(cluster.iter().map(IpNet::trunc));
        let blackholes = Routes::new(id, None).direct(&cluster, std::iter::empty());
        with_netlink(env, "block", "the pod ranges", move |netlink| {
            routes::replace(netlink, &BTreeSet::new(), &blackholes)
        })
        .await?;
        Vxlan::purge(env, id, nft).await
    }

    /// Removes the interfaces, routes, routing rules and nftables table of the node `id`, and keeps
    /// its key. Succeeds if there are none. Call it when another overlay takes over.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, id: NodeId, nft: Option<&Nft>) -> Result<()> {
        with_netlink(env, "tear down", SUBJECT, move |netlink| {
            for name in Self::interfaces(id) {
                link::delete(netlink, &name)?;
            }
            let numbers = Routes::new(id, None);
            numbers.set_rules(netlink, &[])?;
            routes::replace(netlink, &numbers.list(netlink)?, &BTreeSet::new())
        })
        .await?;
        match nft {
            Some(nft) => nft.delete_table("inet", &filter::table(id)).await,
            None => Ok(()),
        }
    }

    /// Returns the names of the interfaces of the node `id`: for direct paths, and for relayed
    /// ones.
    pub fn interfaces(id: NodeId) -> [String; 2] {
        Lane::ALL.map(|lane| lane.interface(id))
    }

    /// Returns the MTU that the pods of a node with these addresses should have, on every path.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    pub async fn pod_mtu(&self, node_addresses: &[IpAddr]) -> Result<u32> {
        let addresses = node_addresses.to_vec();
        let underlay = with_netlink(
            &self.env,
            "read",
            "the MTU of the node's link",
            move |netlink| link::underlay_mtu(netlink, &addresses),
        );
        Ok(self.mtu(underlay.await?))
    }

    /// Returns the node's key, and the path to each peer of the last reconciliation.
    ///
    /// # Errors
    /// If the interfaces are missing, as after [`teardown`](Overlay::teardown).
    pub async fn status(&self) -> Result<MeshStatus> {
        let (status, _) = self.with_node("read", Node::status).await?;
        status.map_err(|e| Error::io("read", SUBJECT, e))
    }

    /// Creates and saves the node's next key, unless it has one, and returns it.
    ///
    /// [`configure`](Overlay::configure) publishes that key from now on, and starts to use it when
    /// it finds it in the node's own annotations. The traffic with a peer pauses from when one of
    /// the two has seen them until the other has.
    ///
    /// # Errors
    /// If the key file cannot be written. Nothing has changed then.
    pub async fn rotate_key(&self) -> Result<PublicKey> {
        self.with_node("rotate the key of", Node::rotate_key)
            .await?
            .0
    }

    /// Runs `work` on a blocking thread. The next call waits until the returned guard is dropped.
    async fn with_node<T: Send + 'static>(
        &self,
        op: &'static str,
        work: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<Filter>)> {
        let filter = self.filter.clone().lock_owned().await;
        let node = self.node.clone();
        let done = self.env.blocking(move || {
            let output = work(&mut lock(&node));
            (output, filter)
        });
        done.await
            .map_err(|e| Error::io(op, SUBJECT, io::Error::other(e)))
    }
}

#[async_trait]
impl Overlay for WireGuard {
    fn mtu(&self, underlay: u32) -> u32 {
        self.options.tunnel_mtu(underlay)
    }

    async fn configure(&self, own: &NodeRoute) -> Result<BTreeMap<String, Option<String>>> {
        let own = own.clone();
        let (announcement, _) = self
            .with_node("configure", |node| node.configure(own))
            .await?;
        let announcement = announcement.map_err(|e| Error::io("configure", SUBJECT, e))?;
        Ok(announcement.annotations())
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let peers = peers.to_vec();
        let reconciled = self.with_node("reconcile", move |node| node.reconcile(&peers));
        let (done, mut filter) = reconciled.await?;

        let filtered = match done.rules {
            Some(rules) => {
                filter
                    .ensure(&self.nft, rules, done.addresses, done.is_repair)
                    .await
            }
            None => Ok(()),
        };
        let result = done.result.map_err(|e| Error::io("reconcile", SUBJECT, e));
        result.and(filtered)
    }

    async fn teardown(&self) -> Result<()> {
        let ((), mut filter) = self.with_node("tear down", Node::close).await?;
        *filter = Filter::default();
        Self::purge(&self.env, self.options.id, Some(&self.nft)).await
    }
}
