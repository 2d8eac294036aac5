//! The choice of the overlay, and of the MTU that it leaves to pods.

use super::{
    Context,
    mesh::{self, Mesh},
    uplink,
};
use crate::{
    OverlayKind,
    machine::latest::Latest,
    published::DEFAULT_CLUSTER_CIDR,
    unencrypted::{BACKEND_TYPE, MESH_BACKEND},
    worker::mesh_status,
};
use ipnet::IpNet;
use luthier_core::{Options, Runner};
use luthier_env::{Env, error_chain, lock};
use luthier_kube::Informers;
use luthier_net::{NodeRoute, Overlay, Result};
use luthier_net_kube::{MeshView, Routes};
use luthier_net_linux::{HostGateway, Nft, NodeId, PodNetwork, Vxlan};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The pause between two updates of masquerading, in which changes of paths add up.
const MASQUERADE_PAUSE: Duration = Duration::from_millis(200);

/// Everything that opening an overlay takes, at the start or later.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) env: Env,
    pub(super) informers: Informers,
    pub(super) name: String,
    pub(super) id: NodeId,
    pub(super) nft: Option<Nft>,
    pub(super) data_dir: PathBuf,
    pub(super) addresses: Latest<Vec<IpAddr>>,
    #[cfg(feature = "net-wireguard")]
    pub(super) external_addresses: Vec<IpAddr>,
    /// The pods' MTU, if it was given.
    pub(super) mtu: Option<u32>,
    /// The ranges from which nodes get their pod ranges.
    #[cfg(feature = "net-wireguard")]
    pub(super) cluster: Vec<IpNet>,
    /// The pod ranges that the cluster has recorded, if any.
    recorded_ranges: Vec<IpNet>,
    pub(super) view: MeshView,
    /// The embedder's overlay.
    own: Option<Arc<dyn Overlay>>,
}

/// The node's overlay, which is replaced when the cluster turns encryption on or off. Clones share
/// it.
#[derive(Clone, Debug)]
pub(super) struct NodeOverlay {
    pub(super) inputs: Arc<Inputs>,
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
    pub(super) fn new(cx: &Context, id: NodeId, nft: Option<Nft>) -> Self {
        let mut cluster = cx.access.ranges.pods.clone();
        // A cluster of an earlier release may have recorded none.
        if cluster.is_empty() {
            cluster.extend(DEFAULT_CLUSTER_CIDR.parse::<IpNet>().ok());
        }
        let mut reserved = cx.access.ranges.services.clone();
        reserved.extend(cx.network.virtual_ip.map(IpNet::from));
        // The worker has checked the pool with its other settings.
        let view = MeshView::new(&cx.informers, &cx.name, cluster.clone())
            .with_reserved(reserved, cx.network.pool().unwrap_or_default())
            .with_api_servers(cx.informers.all());

        let inputs = Inputs {
            env: cx.env.clone(),
            informers: cx.informers.clone(),
            name: cx.name.clone(),
            id,
            nft,
            data_dir: cx.data.path().to_owned(),
            addresses: cx.latest_addresses.clone(),
            #[cfg(feature = "net-wireguard")]
            external_addresses: cx.settings.external_addresses.clone(),
            mtu: cx.settings.mtu,
            recorded_ranges: cx.access.ranges.pods.clone(),
            view,
            #[cfg(feature = "net-wireguard")]
            cluster,
            own: cx.settings.parts.overlay.clone(),
        };
        Self {
            inputs: Arc::new(inputs),
            chosen: Arc::new(Mutex::new(Chosen::None)),
        }
    }

    /// Opens an overlay of `kind`, and removes what another one has left. The loops of the earlier
    /// one must have stopped.
    pub(super) async fn open(&self, kind: OverlayKind) -> Result<PodMtu> {
        let Inputs { env, id, nft, .. } = &*self.inputs;
        // Dropping another overlay ends its tasks. Its routes stay until the mesh has blocked the
        // default route, which packets would take without them.
        let earlier = std::mem::replace(&mut *lock(&self.chosen), Chosen::None);
        if let Some(mesh) = earlier.into_mesh() {
            mesh.overlay().teardown().await?;
        }

        let mut is_for_running_pods = true;
        if kind != OverlayKind::WireGuard {
            self.inputs.view.clear();
            let directory = mesh_status::directory(&self.inputs.data_dir);
            is_for_running_pods = mesh::purge(env, *id, nft.as_ref(), &directory).await?;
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

    /// Returns the loops that keep the routes to other nodes, and the masquerading that follows
    /// them.
    pub(super) fn loops(&self, engine: &PodNetwork) -> Runner {
        let inputs = &self.inputs;
        let mut runner = Runner::new(inputs.env.clone());
        let chosen = lock(&self.chosen).clone();
        let Some(overlay) = chosen.clone().into_overlay() else {
            return runner;
        };

        let mut routes = Routes::new(&inputs.informers, &inputs.name, overlay)
            .with_cluster_ranges(inputs.recorded_ranges.clone());
        match chosen {
            Chosen::Mesh(mesh) => {
                routes = routes.for_mesh(inputs.view.clone());
                mesh.add_services(&mut runner);
            }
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
        runner.add(routes, Options::default());
        runner
    }
}

/// Returns the overlay, and the pods' MTU unless it is that of the link.
async fn choose(inputs: &Inputs, kind: OverlayKind) -> Result<(Chosen, Option<u32>)> {
    let Inputs { env, id, mtu, .. } = inputs;
    let nft = inputs.nft.as_ref();
    let addresses = inputs.addresses.get();
    if let Some(own) = &inputs.own {
        Vxlan::purge(env, *id, nft).await?;
        let link = uplink::link_mtu(env, &addresses).await;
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
            debug!("{}", error_chain(&error));
        }
        env.sleep(MASQUERADE_PAUSE).await;
    }
}
