//! The WireGuard overlay as a part of a cluster: requested rotations, the addresses that lead to no
//! peer, a start without the API, and the status.

mod saved;

use crate::{
    mesh_peers::MeshPeers,
    mesh_status,
    options::{Inputs, create_private_dir},
    overlay_kind::MESH_PORT,
};
use luthier_core::Runner;
use luthier_env::{Env, MonotonicTime, error_chain, lock};
use luthier_net::{Error, ErrorKind, NodeRoute, Overlay, Result};
use luthier_net_linux::{Nft, NodeId};
use luthier_net_wireguard::{PeerPath, WireGuard, WireGuardOptions};
use saved::{Saved, SavedFile};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{io::AsyncWriteExt, net::UnixListener};

/// The annotation that asks a node for a new key. The node removes it as it publishes that key.
const ROTATE_ANNOTATION: &str = "luthier.dev/rotate-wireguard-key";
/// The time that a start waits for the Nodes, before it uses the peers of the last run.
const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which an address stays blocked after its Node has lost it. Endpoints and
/// connections outlast a Node, and would go on in the clear.
const FORMER_ADDRESS_TIME: Duration = Duration::from_secs(600);
const MAX_FORMER_ADDRESSES: usize = 4096;
/// The time that a reader of the status may take.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The name by which the overlay knows the peer that has the addresses which lead to no node.
const NOBODY: &str = "";

#[derive(Debug)]
pub(super) struct Mesh {
    env: Env,
    wireguard: WireGuard,
    view: Arc<dyn MeshPeers>,
    listener: UnixListener,
    addresses: Mutex<Addresses>,
    saved: SavedFile,
}

/// The addresses of other nodes, each with the time at which a Node last had it.
#[derive(Debug, Default)]
struct Addresses(BTreeMap<IpAddr, MonotonicTime>);

impl Addresses {
    /// Starts with the addresses of the last run, whose Nodes may have been deleted since.
    fn of_saved(saved: Option<&Saved>, now: MonotonicTime) -> Self {
        let peers = saved.into_iter().flat_map(|saved| &saved.peers);
        let addresses = peers.flat_map(|peer| &peer.via);
        Self(addresses.map(|address| (*address, now)).collect())
    }

    /// Records the `current` addresses, and returns them with the recent ones.
    fn update(&mut self, current: &BTreeSet<IpAddr>, now: MonotonicTime) -> BTreeSet<IpAddr> {
        self.0.extend(current.iter().map(|address| (*address, now)));
        let mut former = 0;
        self.0.retain(|address, seen| {
            if current.contains(address) {
                return true;
            }
            former += 1;
            former <= MAX_FORMER_ADDRESSES && now - *seen < FORMER_ADDRESS_TIME
        });
        self.0.keys().copied().collect()
    }
}

impl Mesh {
    /// Blocks pod traffic in the clear, and opens the overlay. Returns it with the pods' MTU.
    pub(super) async fn open(inputs: &Inputs) -> Result<(Self, u32)> {
        let Inputs {
            env,
            options: given,
            ..
        } = inputs;
        let Some(view) = given.mesh_peers.clone() else {
            let why = "it needs `NetworkOptions::with_mesh_peers`".into();
            return Err(Error::new(
                ErrorKind::Unsupported(why),
                "open",
                "the WireGuard mesh",
            ));
        };
        let directory = mesh_status::directory(&given.directory);
        let subject = directory.display().to_string();
        // First, because `purge` looks for nothing without it.
        create_private_dir(&directory).map_err(|e| Error::io("create", &subject, e))?;
        let Some(nft) = inputs.nft.clone() else {
            WireGuard::block(env, given.id, &given.cluster, None).await?;
            let why = "it needs the program nft; install nftables".into();
            return Err(Error::new(
                ErrorKind::Unsupported(why),
                "open",
                "the WireGuard mesh",
            ));
        };

        let mut options = WireGuardOptions::new(given.id, &directory, given.cluster.clone())
            .with_port(MESH_PORT)
            .with_external_addresses(given.external_addresses.clone());
        if let Some(mtu) = given.mtu {
            options = options.with_mtu(mtu);
        }
        let wireguard = WireGuard::open(env, options, nft).await?;
        let mtu = wireguard.pod_mtu(&inputs.addresses.get()).await?;

        let saved = SavedFile::open(env, &directory);
        let mesh = Self {
            env: env.clone(),
            wireguard,
            view,
            listener: listen(&directory).map_err(|e| Error::io("listen in", subject, e))?,
            addresses: Mutex::new(Addresses::of_saved(saved.content().as_ref(), env.now())),
            saved,
        };
        // The loop of the routes tries again, and reports a failure that lasts.
        if let Err(error) = mesh.connect().await {
            tracing::warn!("{}", error_chain(&error));
        }
        Ok((mesh, mtu))
    }

    pub(super) fn overlay(self: Arc<Self>) -> Arc<dyn Overlay> {
        self
    }

    pub(super) fn add_services(self: Arc<Self>, runner: &mut Runner) {
        runner.service("mesh-status", |_, stop| async move {
            luthier_env::select! {
                () = stop.cancelled() => {}
                () = self.serve_status() => {}
            }
        });
    }

    /// Sets the peers before any pod starts, so that their addresses are guarded from the first
    /// packet, also after a reboot without the API.
    async fn connect(&self) -> Result<()> {
        if self
            .env
            .timeout(NODES_TIMEOUT, self.view.ready())
            .await
            .is_ok()
        {
            let plan = self.view.plan();
            return self
                .apply(plan.own.as_ref(), &self.with_nobody(&plan.peers))
                .await;
        }
        match self.saved.content() {
            Some(saved) => self.apply(saved.own.as_ref(), &saved.peers).await,
            None => Ok(()),
        }
    }

    async fn apply(&self, own: Option<&NodeRoute>, peers: &[NodeRoute]) -> Result<()> {
        let configured = match own {
            Some(own) => self.wireguard.configure(own).await.map(drop),
            None => Ok(()),
        };
        self.wireguard.reconcile(peers).await.and(configured)
    }

    /// Adds the addresses that lead to none of the peers, so that traffic to them is dropped.
    fn with_nobody(&self, peers: &[NodeRoute]) -> Vec<NodeRoute> {
        let plan = self.view.plan();
        let mut blocked = lock(&self.addresses).update(&plan.addresses, self.env.now());
        for address in peers.iter().chain(&plan.own).flat_map(|node| &node.via) {
            blocked.remove(address);
        }
        for address in plan.ignored.difference(&plan.addresses) {
            blocked.remove(address);
        }

        let mut all = peers.to_vec();
        if !blocked.is_empty() {
            all.push(NodeRoute::new(NOBODY, vec![], Vec::from_iter(blocked)));
        }
        all
    }

    /// Lets each peer keep the address at which this node reaches it directly, if it has that now.
    async fn record_holders(&self, peers: &[NodeRoute]) {
        // Without a status, the earlier holders stay.
        let Ok(status) = self.wireguard.status().await else {
            return;
        };
        let direct = status
            .peers
            .iter()
            .filter(|peer| peer.path == PeerPath::Direct);
        let reached = direct.filter_map(|peer| Some((peer.node.as_str(), peer.endpoint?.ip())));
        let holders = holders(peers, &reached.collect());
        self.view.set_holders(holders);
    }

    async fn serve_status(&self) {
        loop {
            let Ok((mut stream, _)) = self.listener.accept().await else {
                self.env.sleep(STATUS_TIMEOUT).await; // out of file descriptors
                continue;
            };
            let response = match self.wireguard.status().await {
                Ok(mut status) => {
                    status.peers.retain(|peer| peer.node != NOBODY);
                    serde_json::json!(status).to_string()
                }
                Err(error) => error_chain(&error),
            };
            // A reader that has left needs no response.
            let _ = self
                .env
                .timeout(STATUS_TIMEOUT, stream.write_all(response.as_bytes()))
                .await;
        }
    }
}

#[async_trait::async_trait]
impl Overlay for Mesh {
    fn mtu(&self, underlay: u32) -> u32 {
        self.wireguard.mtu(underlay)
    }

    async fn configure(&self, own: &NodeRoute) -> Result<BTreeMap<String, Option<String>>> {
        if own.annotations.contains_key(ROTATE_ANNOTATION) {
            self.wireguard.rotate_key().await?;
        }
        let mut annotations = self.wireguard.configure(own).await?;
        annotations.insert(ROTATE_ANNOTATION.to_owned(), None);
        Ok(annotations)
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let peers = self.with_nobody(peers);
        let routed = self.wireguard.reconcile(&peers).await;
        self.record_holders(&peers).await;
        // A full disk must not keep a node from publishing its key.
        let next = Saved::new(self.view.plan().own.as_ref(), &peers);
        self.saved.save(next).await;
        routed
    }

    async fn teardown(&self) -> Result<()> {
        self.wireguard.teardown().await
    }
}

/// Returns the peers that have the address at which they are `reached`, by that address.
fn holders(peers: &[NodeRoute], reached: &BTreeMap<&str, IpAddr>) -> BTreeMap<IpAddr, String> {
    let held = |peer: &NodeRoute| {
        let address = reached.get(peer.node.as_str())?.to_canonical();
        peer.via
            .contains(&address)
            .then(|| (address, peer.node.clone()))
    };
    peers.iter().filter_map(held).collect()
}

/// Removes the mesh with its key. Returns whether there was one.
pub(super) async fn purge(
    env: &Env,
    id: NodeId,
    nft: Option<&Nft>,
    network_dir: &Path,
) -> Result<bool> {
    let directory = &mesh_status::directory(network_dir);
    let failed = |e| Error::io("remove", directory.display().to_string(), e);
    if !mesh_status::exists(network_dir).map_err(failed)? {
        return Ok(false);
    }

    WireGuard::purge(env, id, nft).await?;
    luthier_fstree::remove_matching(directory, mesh_status::is_own_file).map_err(failed)?;
    Ok(true)
}

fn listen(directory: &Path) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let socket = mesh_status::socket(&directory);
    // That of an earlier run. If it stays, `bind` reports the error.
    let _ = fs::remove_file(&socket);
    UnixListener::bind(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_peer_that_is_reached_at_its_own_address_holds_it() {
        let [near, private, public] = [1, 2, 3].map(|last: u8| IpAddr::from([192, 0, 2, last]));
        let peers = [
            NodeRoute::new("near", vec![], vec![near]),
            NodeRoute::new("behind-nat", vec![], vec![private]),
            NodeRoute::new("late", vec![], Vec::<IpAddr>::new()),
        ];
        let reached = BTreeMap::from([("near", near), ("behind-nat", public), ("late", near)]);

        let expected = BTreeMap::from([(near, "near".to_owned())]);
        assert_eq!(holders(&peers, &reached), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn address_of_a_deleted_node_stays_blocked_for_ten_minutes() {
        let start = Env::simulated(1).now();
        let kept = IpAddr::from([192, 0, 2, 1]);
        let both = BTreeSet::from([kept, [192, 0, 2, 2].into()]);
        let mut addresses = Addresses::default();
        addresses.update(&both, start);

        let soon = start + FORMER_ADDRESS_TIME / 2;
        assert_eq!(addresses.update(&[kept].into(), soon), both);
        let later = start + FORMER_ADDRESS_TIME;
        assert_eq!(addresses.update(&[kept].into(), later), [kept].into());
    }

    #[tokio::test(start_paused = true)]
    async fn address_of_a_deleted_node_stays_blocked_after_a_restart() {
        let now = Env::simulated(1).now();
        let former = IpAddr::from([192, 0, 2, 2]);
        let saved = Saved::new(None, &[NodeRoute::new(NOBODY, vec![], vec![former])]);

        let mut addresses = Addresses::of_saved(Some(&saved), now);

        assert_eq!(addresses.update(&BTreeSet::new(), now), [former].into());
    }
}
