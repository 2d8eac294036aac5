//! IP settings of an attachment, and the address ranges that a node's network is built from.

use crate::NodeRoute;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A route inside a sandbox, as in a CNI result.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Route {
    /// The destination network; `0.0.0.0/0` or `::/0` for the default route.
    pub destination: IpNet,
    /// The next hop, or `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
}

impl Route {
    /// Creates a route to `destination` through `gateway`.
    pub fn new(destination: IpNet, gateway: Option<IpAddr>) -> Self {
        Self {
            destination,
            gateway,
        }
    }
}

/// An interface that an attachment created, as in a CNI result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Interface {
    /// The name in the network namespace that holds it.
    pub name: String,
    /// The Ethernet address, if it has one.
    pub mac: Option<[u8; 6]>,
    /// Whether it is inside the sandbox rather than on the host.
    pub in_sandbox: bool,
}

impl Interface {
    /// Describes an interface on the host.
    pub fn on_host(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            mac: None,
            in_sandbox: false,
        }
    }

    /// Describes an interface inside the sandbox.
    pub fn in_sandbox(name: impl Into<String>) -> Self {
        Self {
            in_sandbox: true,
            ..Self::on_host(name)
        }
    }

    /// Sets the Ethernet address.
    pub fn with_mac(mut self, mac: [u8; 6]) -> Self {
        self.mac = Some(mac);
        self
    }
}

/// Resolver settings that a network suggests, as in a CNI result. The caller may override them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DnsSettings {
    /// Name servers, in order of preference.
    pub servers: Vec<IpAddr>,
    /// Search domains.
    pub searches: Vec<String>,
    /// Options in resolv.conf syntax, such as `ndots:5`.
    pub options: Vec<String>,
}

impl DnsSettings {
    /// Creates settings with these name servers.
    pub fn new(servers: Vec<IpAddr>) -> Self {
        Self {
            servers,
            ..Self::default()
        }
    }

    /// Sets the search domains.
    pub fn with_searches(mut self, searches: Vec<String>) -> Self {
        self.searches = searches;
        self
    }

    /// Sets the resolver options.
    pub fn with_options(mut self, options: Vec<String>) -> Self {
        self.options = options;
        self
    }
}

/// The address ranges of a cluster as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeRanges {
    /// The node's pod CIDRs, at most one per IP family. Empty if none is assigned.
    pub pods: Vec<IpNet>,
    /// The service CIDRs, the primary one first. Empty if they are unknown.
    pub services: Vec<IpNet>,
    /// The other nodes.
    pub peers: Vec<NodeRoute>,
}

impl NodeRanges {
    /// Creates the ranges of a node without services or peers.
    pub fn new(pods: Vec<IpNet>) -> Self {
        Self {
            pods,
            ..Self::default()
        }
    }

    /// Sets the service CIDRs.
    pub fn with_services(mut self, services: Vec<IpNet>) -> Self {
        self.services = services;
        self
    }

    /// Sets the other nodes.
    pub fn with_peers(mut self, peers: Vec<NodeRoute>) -> Self {
        self.peers = peers;
        self
    }
}
