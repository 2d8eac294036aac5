use crate::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::lock;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Mutex};

/// A network that carries packets between pods on different nodes.
///
/// # Examples
///
/// ```
/// use luthier_net::{FlatNetwork, NodeRoute, Overlay};
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let overlay = FlatNetwork::default();
/// let pod_cidr = "10.42.1.0/24".parse().unwrap();
/// let peer = NodeRoute::new("node-b", vec![pod_cidr], vec![[192, 0, 2, 2].into()]);
/// overlay.reconcile(&[peer]).await.unwrap();
/// assert_eq!(overlay.route([10, 42, 1, 9].into()).as_deref(), Some("node-b"));
/// # });
/// ```
#[async_trait]
pub trait Overlay: fmt::Debug + Send + Sync + 'static {
    /// Returns the MTU of pods, given the MTU of the node network.
    fn mtu(&self, underlay: u32) -> u32;

    /// Sets this node's own ranges and addresses for the next [`reconcile`](Self::reconcile), and
    /// returns the annotations that its peers need in order to reach it. Idempotent.
    ///
    /// The caller publishes them, so that they appear in [`NodeRoute::annotations`] on the other
    /// nodes. A value of `None` removes the annotation. The default returns none.
    ///
    /// # Errors
    /// If the overlay cannot serve this node. Retry the call.
    async fn configure(&self, own: &NodeRoute) -> Result<BTreeMap<String, Option<String>>> {
        let _ = own;
        Ok(BTreeMap::new())
    }

    /// Replaces the routes to other nodes with `peers`. Idempotent.
    ///
    /// # Errors
    /// If a route cannot be added or removed. Retry the call.
    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()>;

    /// Reverts the overlay's changes to the host. The default removes every route.
    ///
    /// # Errors
    /// If the cleanup is incomplete. Retry the call.
    async fn teardown(&self) -> Result<()> {
        self.reconcile(&[]).await
    }
}

/// The route to the pods of another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeRoute {
    /// The name of the node.
    pub node: String,
    /// The node's pod CIDRs.
    pub pods: Vec<IpNet>,
    /// The node's own addresses, used as next hops.
    pub via: Vec<IpAddr>,
    /// The node's annotations, among them those from its [`Overlay::configure`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl NodeRoute {
    /// Creates a route to the CIDRs `pods` through the addresses `via`.
    pub fn new(node: impl Into<String>, pods: Vec<IpNet>, via: Vec<IpAddr>) -> Self {
        Self {
            node: node.into(),
            pods,
            via,
            annotations: BTreeMap::new(),
        }
    }

    /// Sets the annotations.
    pub fn with_annotations(
        mut self,
        annotations: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        self.annotations = annotations.into_iter().collect();
        self
    }
}

/// An [`Overlay`] that only records its routes, for simulations and for node networks that already
/// route pod addresses.
#[derive(Debug, Default)]
pub struct FlatNetwork(Mutex<Vec<NodeRoute>>);

impl FlatNetwork {
    /// Returns the name of the node whose pod CIDRs contain `pod`.
    pub fn route(&self, pod: IpAddr) -> Option<String> {
        let routes = lock(&self.0);
        let mut holding = routes
            .iter()
            .filter(|r| r.pods.iter().any(|n| n.contains(&pod)));
        holding.next().map(|r| r.node.clone())
    }
}

#[async_trait]
impl Overlay for FlatNetwork {
    fn mtu(&self, underlay: u32) -> u32 {
        underlay
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        *lock(&self.0) = peers.to_vec();
        Ok(())
    }
}
