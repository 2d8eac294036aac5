//! The addresses on which a node serves node ports and the ports of load balancers.

use std::{collections::BTreeSet, net::IpAddr};

/// The addresses of a node, for a [`ServiceDataplane`](crate::ServiceDataplane).
///
/// # Examples
///
/// ```
/// use luthier_net::NodeAddresses;
///
/// let (link, vpn) = ([192, 0, 2, 1].into(), [100, 64, 0, 1].into());
/// let addresses = NodeAddresses::new([link]).with_node_ports([link, vpn]);
/// assert_eq!(Vec::from_iter(addresses.aliases(link)), [vpn]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeAddresses {
    /// The addresses by which the cluster knows the node.
    pub primary: BTreeSet<IpAddr>,
    /// The addresses on which node ports answer. They need not include the primary ones.
    pub node_ports: BTreeSet<IpAddr>,
}

impl NodeAddresses {
    /// Creates the addresses of a node whose node ports answer on its `primary` ones.
    pub fn new(primary: impl IntoIterator<Item = IpAddr>) -> Self {
        let primary = BTreeSet::from_iter(primary);
        Self {
            node_ports: primary.clone(),
            primary,
        }
    }

    /// Replaces the addresses on which node ports answer.
    pub fn with_node_ports(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.node_ports = addresses.into_iter().collect();
        self
    }

    /// Returns whether `address` is a primary address or has node ports.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.primary.contains(&address) || self.node_ports.contains(&address)
    }

    /// Returns whether `address` has node ports, and is neither primary nor loopback.
    pub fn is_secondary(&self, address: IpAddr) -> bool {
        self.node_ports.contains(&address)
            && !self.primary.contains(&address)
            && !address.is_loopback()
    }

    /// Iterates over the further addresses that serve a load balancer at `ingress`: the secondary
    /// ones of its family if it is a primary address, and otherwise none.
    pub fn aliases(&self, ingress: IpAddr) -> impl Iterator<Item = IpAddr> {
        let is_primary = self.primary.contains(&ingress);
        let all = self.node_ports.iter().copied();
        all.filter(move |address| {
            is_primary && address.is_ipv4() == ingress.is_ipv4() && self.is_secondary(*address)
        })
    }
}
