//! The settings of a node's network.

use crate::{
    address::{Follower, Latest, Tracker},
    mesh_peers::MeshPeers,
    namespace::{self, Machine},
    overlay_kind::OverlayKind,
};
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{Error, Overlay, Result};
use luthier_net_linux::{Mode, Nft, NodeId};
use std::{
    fs::DirBuilder,
    io,
    net::IpAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Subdirectory in which a managed network has a file for each attachment.
pub(crate) const ATTACHED_DIRECTORY: &str = "attached";
/// The file that keeps the choice of the node's address.
pub(crate) const ADDRESS_FILE: &str = "node-address";

/// The settings of a node's network.
#[derive(Clone, Debug)]
#[must_use]
pub struct NetworkOptions {
    pub(crate) id: NodeId,
    pub(crate) mode: Mode,
    pub(crate) overlay: OverlayKind,
    pub(crate) own_overlay: Option<Arc<dyn Overlay>>,
    pub(crate) mesh_peers: Option<Arc<dyn MeshPeers>>,
    pub(crate) mtu: Option<u32>,
    pub(crate) identity: Vec<u8>,
    pub(crate) cluster: Vec<IpNet>,
    pub(crate) services: Vec<IpNet>,
    pub(crate) addresses: Option<Latest<Vec<IpAddr>>>,
    pub(crate) servers: Vec<IpAddr>,
    pub(crate) external_addresses: Vec<IpAddr>,
    pub(crate) domain: String,
    pub(crate) dns: Vec<IpAddr>,
    pub(crate) resolv_conf: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) pods_dir: PathBuf,
    pub(crate) machine: Option<Machine>,
    pub(crate) adds_firewall_rules: bool,
    pub(crate) directory: PathBuf,
}

impl NetworkOptions {
    /// Creates the settings of the node `id`, which keeps its state in `directory`. Choose the ID at
    /// random, and keep it: it names the node's interfaces and tables.
    pub fn new(id: NodeId, directory: impl Into<PathBuf>) -> Self {
        let directory = directory.into();
        let of_root = PathBuf::from(format!("/run/luthier-net-{id}"));
        Self {
            id,
            mode: Mode::Ptp,
            overlay: OverlayKind::Auto,
            own_overlay: None,
            mesh_peers: None,
            mtu: None,
            identity: vec![],
            cluster: vec![],
            services: vec![],
            addresses: None,
            servers: vec![],
            external_addresses: vec![],
            domain: "cluster.local".to_owned(),
            dns: vec![],
            resolv_conf: "/etc/resolv.conf".into(),
            run_dir: namespace::run_dir().map_or(of_root, Path::to_owned),
            pods_dir: directory.join(ATTACHED_DIRECTORY),
            machine: None,
            adds_firewall_rules: true,
            directory,
        }
    }

    /// Sets the kind of interface that pods get. The default is [`Mode::Ptp`].
    pub fn with_mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets the transport between nodes. The default is [`OverlayKind::Auto`].
    pub fn with_overlay(mut self, kind: OverlayKind) -> Self {
        self.overlay = kind;
        self
    }

    /// Sets an overlay that replaces the built-in ones, other than the mesh.
    pub fn with_own_overlay(mut self, overlay: Arc<dyn Overlay>) -> Self {
        self.own_overlay = Some(overlay);
        self
    }

    /// Sets the source of the mesh's peers. A managed network has its own.
    pub fn with_mesh_peers(mut self, peers: Arc<dyn MeshPeers>) -> Self {
        self.mesh_peers = Some(peers);
        self
    }

    /// Sets the pods' MTU. By default it follows the link and the overlay.
    pub fn with_mtu(mut self, bytes: u32) -> Self {
        self.mtu = Some(bytes);
        self
    }

    /// Identifies the cluster by bytes that all its nodes share, and sets the ranges from which they
    /// get their pod ranges. The mesh lets no packet for those leave in the clear. In
    /// [`Mode::External`], a pod on any node may have any of their addresses.
    pub fn with_cluster(mut self, identity: &[u8], ranges: Vec<IpNet>) -> Self {
        self.identity = identity.to_vec();
        self.cluster = ranges;
        self
    }

    /// Sets the ranges of service addresses, at most one for each IP family.
    pub fn with_service_ranges(mut self, ranges: Vec<IpNet>) -> Self {
        self.services = ranges;
        self
    }

    /// Sets the node's addresses, at most one for each IP family. By default the network follows
    /// the machine's address in the family of the cluster's first range.
    pub fn with_addresses(mut self, addresses: Latest<Vec<IpAddr>>) -> Self {
        self.addresses = Some(addresses);
        self
    }

    /// Sets machines that the node must reach. The routes to them help to choose its address.
    pub fn with_servers(mut self, servers: Vec<IpAddr>) -> Self {
        self.servers = servers;
        self
    }

    /// Sets the addresses at which peers of the mesh reach this node from other networks.
    /// [`check_external`](crate::address::check_external) validates them.
    pub fn with_external_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.external_addresses = addresses;
        self
    }

    /// Serves `domain` to pods at `addresses`, which nothing else may use. By default there is no
    /// DNS.
    pub fn with_dns(mut self, domain: &str, addresses: Vec<IpAddr>) -> Self {
        self.domain = domain.to_owned();
        self.dns = addresses;
        self
    }

    /// Sets the file with the upstream name servers. The default is `/etc/resolv.conf`.
    pub fn with_resolv_conf(mut self, path: impl Into<PathBuf>) -> Self {
        self.resolv_conf = path.into();
        self
    }

    /// Sets the directory of the DNS standby's socket. Its name must be unique on the machine. The
    /// default is `/run/luthier-net-ID`, or the run directory of a node without root.
    pub fn with_run_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.run_dir = path.into();
        self
    }

    /// Sets a directory that has an entry for each pod. The DNS standby exits when it is empty.
    /// A managed network keeps one itself.
    pub fn with_pods_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.pods_dir = path.into();
        self
    }

    /// Sets the way back to the machine's network, for a network that is opened
    /// [in a node's namespace](crate::namespace::in_node).
    pub fn with_machine(mut self, machine: Machine) -> Self {
        self.machine = Some(machine);
        self
    }

    /// Adds no rule to the machine's firewall, and only reports one that blocks pods.
    pub fn without_firewall_rules(mut self) -> Self {
        self.adds_firewall_rules = false;
        self
    }

    /// Returns the ranges that another plugin may divide without regard to the nodes' pod ranges.
    pub(crate) fn plugin_ranges(&self) -> Vec<IpNet> {
        if self.mode == Mode::External {
            self.cluster.clone()
        } else {
            Vec::new()
        }
    }

    /// Returns the given addresses, or else the machine's with their tracker. It must run on the
    /// machine's network.
    pub(crate) fn choose_addresses(&self) -> Result<(Latest<Vec<IpAddr>>, Option<Tracker>)> {
        if let Some(given) = &self.addresses {
            return Ok((given.clone(), None));
        }
        create_private_dir(&self.directory)
            .map_err(|e| Error::io("create", self.directory.display().to_string(), e))?;

        let is_ipv6 = self.cluster.first().is_some_and(|r| r.addr().is_ipv6());
        let follower = Follower::new(is_ipv6, Some(self.directory.join(ADDRESS_FILE)))
            .with_ranges(&self.cluster, &self.services);
        let tracker = Tracker::single(follower, self.servers.clone());
        Ok((tracker.latest(), Some(tracker)))
    }
}

/// The settings together with what was found on the machine.
#[derive(Debug)]
pub(crate) struct Inputs {
    pub(crate) env: Env,
    pub(crate) options: NetworkOptions,
    pub(crate) nft: Option<Nft>,
    pub(crate) addresses: Latest<Vec<IpAddr>>,
}

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}
