//! A node's whole network: its address, interfaces, overlay, firewall, service addresses and DNS.
//!
//! Give a [`ManagedNetwork`] the node's ranges, its peers and a set of named backends, and it keeps
//! the machine in that state. The crate has no Kubernetes types and no protocol between nodes: your
//! servers assign the ranges, and carry what each node [advertises](ManagedNetwork::advertised) to
//! the others. A *pod* is any network namespace that the network's plugin attaches.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_net::{NodeRoute, Protocol};
//! use luthier_net_node::{Backend, ManagedNetwork, NetworkOptions, NodeId, Topology};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let Ok(()) = luthier_lab::isolate() else { return Ok(()) }; // needs root
//! # let directory = tempfile::tempdir()?;
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! let env = Env::real();
//! let options = NetworkOptions::new(NodeId::new(0x5eed), directory.path())
//!     .with_service_ranges(vec!["10.43.0.0/16".parse()?])
//!     .with_dns("example.internal", vec!["10.43.0.10".parse()?]);
//! let own = NodeRoute::new("a", vec!["10.42.1.0/24".parse()?], vec![]);
//! let network = ManagedNetwork::start(&env, options.clone(), Topology::new(own, vec![])).await?;
//!
//! // `web` resolves to 10.43.0.80, whose port 80 leads to port 8080 of either pod.
//! let web = Backend::new(vec!["10.42.1.2".parse()?, "10.42.1.3".parse()?])
//!     .with_service_port(Protocol::Tcp, "10.43.0.80:80".parse()?, 8080);
//! network.replace_backends([("web".to_owned(), web)].into())?;
//! network.plugin().status().await?; // ready to attach pods
//!
//! network.stop().await;
//! ManagedNetwork::purge(&env, &options).await?;
//! # Ok(()) }) }
//! ```
//!
//! | part | feature | job |
//! |---|---|---|
//! | [`ManagedNetwork`] | `linux` | the whole network, fed with plain data. A fleet's agent uses it. |
//! | [`NodeNetwork`] | `linux` | the same parts and their upkeep, for control loops of your own. The Kubernetes worker uses it. |
//! | [`OverlayKind::WireGuard`] | `wireguard` | encrypts the traffic between nodes |
//! | [`rootless`] | `rootless` | joins the machine's network to that of a node without root |
//! | [`address`] | | chooses the machine's address, and follows it |
//!
//! # Without root
//! Enable the feature `rootless`. In `main`, before any thread starts, call `run_if_asked` and
//! `Namespaces::enter` of luthier-rootless. The calls above then build the network in the node's own
//! namespace, where pods have names and service addresses, but cannot reach the pods of peers. The
//! repository's `examples/node-network` runs both ways.
//!
//! # Restarts
//! Stopping changes nothing on the machine, so the kernel goes on forwarding. A standby process
//! answers DNS meanwhile, if `main` calls [`run_if_asked`]. What runs in this process pauses: the
//! mesh on a kernel without WireGuard, service addresses without `nft`, and relays.
//!
//! # Bounds
//! | what | bound | beyond it |
//! |---|---|---|
//! | noticing a new address, or a changed firewall | 2 s | |
//! | repairing interfaces, routes and tables | every 10 s, and 2 s after a failure | a health check fails |
//! | the mesh's wait for its peers at a start | 2 s | it uses those of the last run |
//! | addresses of former peers that the mesh blocks | 4,096, for 10 minutes | they are released |
//!
//! The bounds of luthier-net-linux, luthier-net-dns and luthier-net-wireguard apply too. The
//! network uses the real kernel, so it does not run in a simulation.

pub mod address;
#[cfg(feature = "linux")]
mod beside;
#[cfg(feature = "linux")]
mod dns;
#[cfg(feature = "linux")]
mod managed;
#[cfg(feature = "linux")]
#[cfg_attr(not(feature = "wireguard"), path = "without_wireguard.rs")]
mod mesh;
#[cfg(feature = "linux")]
mod mesh_peers;
pub mod mesh_status;
pub mod namespace;
#[cfg(feature = "linux")]
mod network;
#[cfg(feature = "linux")]
mod options;
#[cfg(feature = "linux")]
mod overlay;
mod overlay_kind;
#[cfg(feature = "rootless")]
pub mod rootless;
#[cfg(feature = "linux")]
mod services;
#[cfg(feature = "linux")]
mod uplink;

pub use overlay_kind::{BACKEND_TYPE, MESH_BACKEND, MESH_PORT, OverlayKind};
#[cfg(feature = "linux")]
pub use {
    dns::standby::run_if_asked,
    luthier_net_linux::NodeId,
    managed::{Backend, ManagedNetwork, NodePorts, Topology},
    mesh_peers::{MeshPeers, MeshPlan},
    network::NodeNetwork,
    options::NetworkOptions,
    services::NodeServices,
};
