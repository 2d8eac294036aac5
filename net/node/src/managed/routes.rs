//! Applies the node's ranges and peers, and derives what it advertises.

use super::report;
use crate::{
    address::Latest,
    mesh_peers::{MeshPeers, MeshPlan},
    namespace,
    network::NodeNetwork,
    services::NodeServices,
};
use luthier_env::{Cancel, Env, Impact};
use luthier_net::{Error, ErrorKind, NetworkPlugin, NodeRanges, NodeRoute, Result};
use serde::{Deserialize, Serialize};

/// A node and its peers, as the servers know them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Topology {
    /// The node's name and pod ranges, with what it has advertised so far.
    pub own: NodeRoute,
    /// The other nodes, each with its pod ranges and what it has advertised.
    pub peers: Vec<NodeRoute>,
}

impl Topology {
    /// Creates the topology of the node `own`.
    pub fn new(own: NodeRoute, peers: Vec<NodeRoute>) -> Self {
        Self { own, peers }
    }

    /// Keeps the peers' own addresses out of the mesh, which finds a peer by its annotations. Nobody
    /// has checked them, and those of two sites can be equal.
    fn for_mesh(mut self) -> Self {
        self.peers.iter_mut().for_each(|peer| peer.via.clear());
        self
    }
}

#[derive(Debug)]
pub(super) struct InMesh(pub(super) Latest<Topology>);

impl MeshPeers for InMesh {
    fn plan(&self) -> MeshPlan {
        let Topology { own, peers } = self.0.get().for_mesh();
        MeshPlan::new(Some(own), peers)
    }
}

pub(super) struct Routes {
    network: NodeNetwork,
    services: NodeServices,
    topology: Latest<Topology>,
    pub(super) advertised: Latest<NodeRoute>,
    /// The ranges that the pod network has. It repairs them by itself.
    configured: Option<NodeRanges>,
}

impl Routes {
    pub(super) async fn start(
        network: NodeNetwork,
        services: NodeServices,
        topology: Latest<Topology>,
    ) -> Result<Self> {
        let advertised = Latest::new(topology.get().own);
        let mut routes = Self {
            network,
            services,
            topology,
            advertised,
            configured: None,
        };
        let wanted = routes.wanted();
        routes.configure(&wanted).await?;

        // A fault of one peer must not stop the node. The loop reports a failure that lasts.
        if let Err(error) = routes.connect(wanted).await {
            tracing::debug!("{error}");
        }
        Ok(routes)
    }

    pub(super) async fn run(mut self, env: Env, stop: Cancel) {
        let check = env.check("routes", "the routes between nodes", Impact::Unhealthy);
        loop {
            let topology = self.topology.get();
            let addresses = self.network.inputs.addresses.get();
            let wanted = self.wanted();
            let configured = self.configure(&wanted).await;
            let pause = report(&check, configured.and(self.connect(wanted).await));

            luthier_env::select! {
                () = stop.cancelled() => return,
                _ = self.topology.other_than(&topology) => {}
                _ = self.network.inputs.addresses.other_than(&addresses) => {}
                () = env.sleep(pause) => {}
            }
        }
    }

    fn wanted(&self) -> Topology {
        let mut topology = self.topology.get();
        topology.own.via = self.network.inputs.addresses.get();
        if self.network.is_encrypted() {
            return topology.for_mesh();
        }
        topology
    }

    async fn configure(&mut self, wanted: &Topology) -> Result<()> {
        let mut peers = wanted.peers.clone();
        peers.iter_mut().for_each(|peer| peer.annotations.clear());
        let ranges = NodeRanges::new(wanted.own.pods.clone())
            .with_services(self.network.inputs.options.services.clone())
            .with_peers(peers);
        if self.configured.as_ref() == Some(&ranges) {
            return Ok(());
        }

        self.configured = None;
        self.network.pods().configure(&ranges).await?;
        self.services.set_ranges(&ranges).await?;
        self.configured = Some(ranges);
        Ok(())
    }

    async fn connect(&self, wanted: Topology) -> Result<()> {
        let Topology { mut own, peers } = wanted;
        if namespace::is_active() && !peers.is_empty() {
            let why =
                "without root, this node's pods and those of other nodes cannot reach each other";
            return Err(Error::new(
                ErrorKind::Unsupported(why.into()),
                "route to",
                "the peers",
            ));
        }
        let Some(overlay) = self.network.overlay() else {
            self.advertised.set(own);
            return Ok(());
        };

        // One peer without a route must not keep the others from learning of this node.
        let changes = overlay.configure(&own).await;
        let routed = overlay.reconcile(&peers).await;
        for (key, value) in changes? {
            match value {
                Some(value) => own.annotations.insert(key, value),
                None => own.annotations.remove(&key),
            };
        }
        let is_offline = own.via.iter().all(std::net::IpAddr::is_loopback);
        self.advertised.set(own);

        if is_offline && !peers.is_empty() {
            let why = "the machine has no address in the IP family of the pod ranges";
            return Err(Error::new(
                ErrorKind::NotReady(why.into()),
                "route to",
                "the peers",
            ));
        }
        routed
    }
}
