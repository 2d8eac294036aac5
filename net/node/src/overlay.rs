//! The choice of the overlay, and of the MTU that it leaves to pods.

use crate::{
    mesh::{self, Mesh},
    options::{Inputs, NetworkOptions},
    overlay_kind::{BACKEND_TYPE, MESH_BACKEND, OverlayKind},
};
use luthier_core::Runner;
use luthier_env::{Env, error_chain, lock};
use luthier_net::{NodeRoute, Overlay, Result};
use luthier_net_linux::{HostGateway, PodNetwork, Vxlan};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The pause between two updates of masquerading, in which changes of paths add up.
const MASQUERADE_PAUSE: Duration = Duration::from_millis(200);

/// The node's overlay, which is replaced when the cluster turns encryption on or off. Clones share
/// it.
#[derive(Clone, Debug)]
pub(super) struct NodeOverlay {
    inputs: Arc<Inputs>,
    chosen: Arc<Mutex<Chosen>>,
}

#[derive(Clone, Debug)]
enum Chosen {
    Vxlan(Arc<Vxlan>),
    HostGateway(Arc<HostGateway>),
    Mesh(Arc<Mesh>),
    Other(Arc<dyn Overlay>),
    None,
}

/// The MTU that an overlay leaves to pods.
#[derive(Copy, Clone, Debug)]
pub(super) struct PodMtu {
    /// `None` for that of the link.
    pub(super) bytes: Option<u32>,
    /// Whether running pods may have that of another overlay, because the mesh has come or gone.
    pub(super) is_for_running_pods: bool,
}

impl NodeOverlay {
    /// Creates it without an overlay, and changes nothing.
    pub(super) fn new(inputs: Arc<Inputs>) -> Self {
        Self {
            inputs,
            chosen: Arc::new(Mutex::new(Chosen::None)),
        }
    }

    /// Opens an overlay of `kind`, and removes what another one has left. The loops of the earlier
    /// one must have stopped.
    pub(super) async fn open(&self, kind: OverlayKind) -> Result<PodMtu> {
        let Inputs {
            env, options, nft, ..
        } = &*self.inputs;
        // Dropping another overlay ends its tasks. Its routes stay until the mesh has blocked the
        // default route, which packets would take without them.
        let earlier = std::mem::replace(&mut *lock(&self.chosen), Chosen::None);
        if let Some(mesh) = earlier.into_mesh() {
            mesh.overlay().teardown().await?;
        }

        let mut is_for_running_pods = true;
        if kind != OverlayKind::WireGuard {
            if let Some(peers) = &options.mesh_peers {
                peers.clear();
            }
            is_for_running_pods =
                mesh::purge(env, options.id, nft.as_ref(), &options.directory).await?;
        }
        let (mut chosen, bytes) = choose(&self.inputs, kind).await?;
        if is_for_running_pods && matches!(chosen, Chosen::None) {
            chosen = Chosen::Other(Arc::new(Withdrawal));
        }

        *lock(&self.chosen) = chosen;
        Ok(PodMtu {
            bytes,
            is_for_running_pods,
        })
    }

    pub(super) fn overlay(&self) -> Option<Arc<dyn Overlay>> {
        let chosen = lock(&self.chosen).clone();
        chosen.into_overlay()
    }

    pub(super) fn is_mesh(&self) -> bool {
        matches!(*lock(&self.chosen), Chosen::Mesh(_))
    }

    /// Adds the mesh's status, or the masquerading that follows the paths to other nodes.
    pub(super) fn add_services(&self, engine: &PodNetwork, runner: &mut Runner) {
        let chosen = lock(&self.chosen).clone();
        match chosen {
            Chosen::Mesh(mesh) => mesh.add_services(runner),
            Chosen::Vxlan(vxlan) => {
                let engine = engine.clone();
                runner.service("masquerading", |env, stop| async move {
                    luthier_env::select! {
                        () = stop.cancelled() => {}
                        () = follow_paths(&env, &vxlan, &engine) => {}
                    }
                });
            }
            _ => {}
        }
    }
}

/// Returns the overlay, and the pods' MTU unless it is that of the link.
async fn choose(inputs: &Inputs, kind: OverlayKind) -> Result<(Chosen, Option<u32>)> {
    let env = &inputs.env;
    let NetworkOptions { id, mtu, .. } = &inputs.options;
    let nft = inputs.nft.as_ref();
    let addresses = inputs.addresses.get();
    if let Some(own) = &inputs.options.own_overlay {
        Vxlan::purge(env, *id, nft).await?;
        let link = link_mtu(env, &addresses).await;
        let mtu = mtu.or(link.map(|link| own.mtu(link)));
        return Ok((Chosen::Other(own.clone()), mtu));
    }

    let vxlan = Vxlan::new(env, *id, addresses).with_changing_addresses();
    let mut vxlan = match kind {
        OverlayKind::Auto => vxlan.with_probed_routing(),
        OverlayKind::Vxlan => vxlan,
        OverlayKind::HostGateway => {
            Vxlan::close(env, *id, nft).await?;
            let routes = Arc::new(HostGateway::new(env, *id));
            return Ok((Chosen::HostGateway(routes), *mtu));
        }
        OverlayKind::WireGuard => {
            let (mesh, mtu) = Mesh::open(inputs).await?;
            return Ok((Chosen::Mesh(Arc::new(mesh)), Some(mtu)));
        }
        OverlayKind::None => {
            Vxlan::purge(env, *id, nft).await?;
            return Ok((Chosen::None, *mtu));
        }
    };

    if let Some(nft) = nft {
        vxlan = vxlan.with_nft(nft.clone());
    }
    let mtu = match *mtu {
        Some(mtu) => {
            vxlan = vxlan.with_mtu(mtu);
            mtu
        }
        None => vxlan.pod_mtu().await?,
    };
    Ok((Chosen::Vxlan(Arc::new(vxlan)), Some(mtu)))
}

impl Chosen {
    fn into_mesh(self) -> Option<Arc<Mesh>> {
        match self {
            Self::Mesh(mesh) => Some(mesh),
            _ => None,
        }
    }

    fn into_overlay(self) -> Option<Arc<dyn Overlay>> {
        match self {
            Self::Vxlan(vxlan) => Some(vxlan),
            Self::HostGateway(routes) => Some(routes),
            Self::Mesh(mesh) => Some(mesh.overlay()),
            Self::Other(other) => Some(other),
            Self::None => None,
        }
    }
}

/// The overlay of a node that has left the mesh for none. It removes the node's key, with which the
/// node would count as encrypting.
#[derive(Debug)]
struct Withdrawal;

#[async_trait::async_trait]
impl Overlay for Withdrawal {
    fn mtu(&self, underlay: u32) -> u32 {
        underlay
    }

    async fn configure(&self, own: &NodeRoute) -> Result<BTreeMap<String, Option<String>>> {
        // Another program may have published its backend since.
        let backend = own.annotations.get(BACKEND_TYPE);
        let stale = backend.filter(|backend| *backend == MESH_BACKEND);
        Ok(stale
            .map(|_| (BACKEND_TYPE.to_owned(), None))
            .into_iter()
            .collect())
    }

    async fn reconcile(&self, _: &[NodeRoute]) -> Result<()> {
        Ok(())
    }
}

/// A pod's packets to a node behind the tunnel must be masqueraded at once: a link that checks
/// addresses drops them otherwise, and conntrack keeps that choice for the whole connection.
async fn follow_paths(env: &Env, vxlan: &Vxlan, engine: &PodNetwork) {
    loop {
        vxlan.paths_changed().await;
        // The engine's own repair tries again, and reports a failure that lasts.
        if let Err(error) = engine.resync().await {
            tracing::debug!("{}", error_chain(&error));
        }
        env.sleep(MASQUERADE_PAUSE).await;
    }
}

/// Returns the smallest MTU of the links with `addresses`, other than loopback.
pub(super) async fn link_mtu(env: &Env, addresses: &[IpAddr]) -> Option<u32> {
    let mut smallest = None::<u32>;
    for address in addresses.iter().filter(|address| !address.is_loopback()) {
        let mtu = PodNetwork::link_mtu(env, *address).await.ok()?;
        smallest = Some(smallest.map_or(mtu, |other| other.min(mtu)));
    }
    smallest
}
