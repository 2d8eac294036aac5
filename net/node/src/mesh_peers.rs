//! The source of the mesh's peers.

use luthier_net::NodeRoute;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::IpAddr,
};

/// A source of the mesh's peers. The mesh reads it as it opens, so that their addresses are guarded
/// from the first packet.
#[async_trait::async_trait]
pub trait MeshPeers: Debug + Send + Sync + 'static {
    /// Waits until [`plan`](Self::plan) is current. The default returns at once.
    async fn ready(&self) {}

    /// Returns the plan in force.
    fn plan(&self) -> MeshPlan;

    /// Receives the names of the peers that are reached directly at their own address, which can
    /// settle a dispute over that address.
    fn set_holders(&self, holders: BTreeMap<IpAddr, String>) {
        let _ = holders;
    }

    /// Withdraws the plan, because another overlay takes over.
    fn clear(&self) {}
}

/// The peers of a node in the mesh, at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct MeshPlan {
    pub(crate) own: Option<NodeRoute>,
    pub(crate) peers: Vec<NodeRoute>,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) ignored: BTreeSet<IpAddr>,
}

impl MeshPlan {
    /// Creates the plan of the node `own`, if the cluster knows it.
    pub fn new(own: Option<NodeRoute>, peers: Vec<NodeRoute>) -> Self {
        Self {
            own,
            peers,
            addresses: BTreeSet::new(),
            ignored: BTreeSet::new(),
        }
    }

    /// Sets the `addresses` of the other nodes. The pods' traffic to one that leads to no peer is
    /// dropped, and for ten minutes after it has left the list, unless it is then `ignored`.
    pub fn with_addresses(
        mut self,
        addresses: BTreeSet<IpAddr>,
        ignored: BTreeSet<IpAddr>,
    ) -> Self {
        self.addresses = addresses;
        self.ignored = ignored;
        self
    }
}
