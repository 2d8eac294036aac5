use crate::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use std::{collections::BTreeSet, fmt, net::IpAddr};

/// A responder that attracts the traffic for load balancer addresses to this node, as ARP and NDP
/// do on a link. A [`ServiceDataplane`](crate::ServiceDataplane) then forwards that traffic.
///
/// # Expected flow
/// Elect one node for each address among those in [`subnets`](Self::subnets). Call
/// [`announce`](Self::announce) with this node's addresses on each change, and every few seconds
/// to follow changes of its interfaces.
#[async_trait]
pub trait Announcer: fmt::Debug + Send + Sync + 'static {
    /// Returns the subnets of this node's link. Nodes in them compete for the same clients.
    ///
    /// # Errors
    /// If the interfaces cannot be read.
    async fn subnets(&self) -> Result<Vec<IpNet>>;

    /// Announces exactly `addresses`, until the next call or until the announcer is dropped.
    ///
    /// # Errors
    /// If an address cannot be announced. The others are, and those left out are withdrawn.
    async fn announce(&self, addresses: &BTreeSet<IpAddr>) -> Result<()>;
}
