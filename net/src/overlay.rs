use crate::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    net::IpAddr,
    sync::{Mutex, PoisonError},
};

/// Carries packets between the pods of different nodes.
#[async_trait]
pub trait Overlay: fmt::Debug + Send + Sync + 'static {
    /// How many bytes a pod may put in a packet when the nodes' own network carries `underlay`.
    fn mtu(&self, underlay: u32) -> u32;

    /// Makes the routes to other nodes just these. May be repeated.
    ///
    /// # Errors
    /// When a route could not be set or taken away; call it again.
    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()>;

    /// Removes all that the overlay changed on the machine. The default removes every route.
    ///
    /// # Errors
    /// When something is left over; call it again.
    async fn teardown(&self) -> Result<()> {
        self.reconcile(&[]).await
    }
}

/// The way to the pods of one other node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeRoute {
    /// Its name.
    pub node: String,
    /// Its pods' networks.
    pub pods: Vec<IpNet>,
    /// Its own addresses.
    pub via: Vec<IpAddr>,
}

impl NodeRoute {
    /// `pods` are reached by way of `via`.
    pub fn new(node: impl Into<String>, pods: Vec<IpNet>, via: Vec<IpAddr>) -> Self {
        Self {
            node: node.into(),
            pods,
            via,
        }
    }
}

/// An [`Overlay`] for nodes whose network carries pod addresses as they are, and for simulations: it only remembers the routes.
#[derive(Debug, Default)]
pub struct FlatNetwork(Mutex<Vec<NodeRoute>>);

impl FlatNetwork {
    /// The node through which `pod` is reached.
    pub fn route(&self, pod: IpAddr) -> Option<String> {
        let routes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = peers.to_vec();
        Ok(())
    }
}
