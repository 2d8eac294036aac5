//! The settings of the pod network.

use super::Mode;
use crate::{Nft, NodeId};
use ipnet::IpNet;
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

/// Another name of [`PodNetworkOptions`].
pub type PtpOptions = PodNetworkOptions;

/// The settings of a [`PodNetwork`](crate::PodNetwork).
#[derive(Clone, Debug)]
pub struct PodNetworkOptions {
    pub(super) id: NodeId,
    pub(super) directory: PathBuf,
    pub(super) nft: Option<Nft>,
    pub(super) cluster: u32,
    pub(super) mode: Mode,
    pub(super) node_addresses: Vec<IpAddr>,
    pub(super) mtu: Option<u32>,
    pub(super) plugin_ranges: Vec<IpNet>,
    pub(super) services: Vec<IpNet>,
    pub(super) dns_addresses: Vec<IpAddr>,
    pub(super) dns_servers: Vec<SocketAddr>,
}

impl PodNetworkOptions {
    /// Creates the settings of the node `id`, which keeps its state in `directory`.
    pub fn new(id: NodeId, directory: impl Into<PathBuf>) -> Self {
        Self {
            id,
            directory: directory.into(),
            nft: None,
            cluster: 0,
            mode: Mode::default(),
            node_addresses: vec![],
            mtu: None,
            plugin_ranges: vec![],
            services: vec![],
            dns_addresses: vec![],
            dns_servers: vec![],
        }
    }

    /// Sets the kind of interface that pods get. Default [`Mode::Ptp`].
    pub fn with_mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Enables host ports, masquerading and the DNS redirect.
    ///
    /// Without it, the service ranges are local to the node, so that a proxy in user space can
    /// listen on service addresses.
    pub fn with_nft(mut self, nft: Nft) -> Self {
        self.nft = Some(nft);
        self
    }

    /// Identifies the cluster by any bytes that all its nodes share, such as its CA certificate.
    /// Nodes in one network namespace may share a service range only within one cluster.
    pub fn with_cluster(mut self, identity: &[u8]) -> Self {
        // FNV-1a: the value must be the same in every release.
        let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        self.cluster = identity.iter().fold(0x811c_9dc5, step);
        self
    }

    /// Sets the node's address; pods get the MTU of its link. Default 127.0.0.1.
    pub fn with_node_address(self, address: IpAddr) -> Self {
        self.with_node_addresses(vec![address])
    }

    /// Sets the node's addresses, at most one for each IP family. Pods get the MTU of the first
    /// one's link, and in [`Mode::Macvlan`] they are on that link.
    pub fn with_node_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.node_addresses = addresses;
        self
    }

    /// Sets the pods' MTU in bytes, for an overlay that adds headers.
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.mtu = Some(mtu);
        self
    }

    /// Sets the ranges of the whole cluster's pods, for [`Mode::External`]. The other plugin may
    /// give a pod on any node any of their addresses, so traffic to them is never masqueraded.
    pub fn with_plugin_ranges(mut self, ranges: Vec<IpNet>) -> Self {
        self.plugin_ranges = ranges;
        self
    }

    /// Sets service ranges that are known before the first `configure`.
    pub fn with_service_ranges(mut self, ranges: Vec<IpNet>) -> Self {
        self.services = ranges;
        self
    }

    /// Sets the address at which pods expect the cluster's DNS. See
    /// [`PodNetwork::redirect_dns`](crate::PodNetwork::redirect_dns).
    pub fn with_dns_address(self, address: Ipv4Addr) -> Self {
        self.with_dns_addresses(vec![address.into()])
    }

    /// Sets the addresses at which pods expect the cluster's DNS.
    pub fn with_dns_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.dns_addresses = addresses;
        self
    }

    /// Sets the servers of [`redirect_dns_to`](crate::PodNetwork::redirect_dns_to) from the start.
    /// Otherwise opening the network removes the redirect that an earlier process left.
    pub fn with_dns_servers(mut self, servers: Vec<SocketAddr>) -> Self {
        self.dns_servers = servers;
        self
    }

    pub(super) fn state_file(&self) -> PathBuf {
        self.directory.join("state")
    }

    pub(super) fn ipam_directory(&self) -> PathBuf {
        self.directory.join("ipam")
    }
}
