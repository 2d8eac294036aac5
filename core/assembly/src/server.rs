//! A control plane as a real server: durable, on a port, alone or one of several.
//!
//! [`data_dir`](crate::Builder::data_dir) and [`listen`](crate::Builder::listen) make the builder
//! do what `luthier server` does.
//!
//! | calls | state | keys and CA | reachable |
//! |---|---|---|---|
//! | neither | in memory | none | in this process |
//! | `data_dir` | Raft store on disk, Secrets encrypted | on disk | in this process |
//! | `listen` | in memory | new at each start | over HTTPS |
//! | both | Raft store on disk, Secrets encrypted | on disk | over HTTPS |
//!
//! ```
//! use luthier::{ControlPlane, env::Env};
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path();
//! let builder = ControlPlane::builder(Env::real()).data_dir(dir);
//! # let builder = builder.with_node_ip([127, 0, 0, 1]);
//! let cluster = builder.listen("127.0.0.1:0").start().await?;
//! assert!(dir.join("kubeconfig").exists());
//! cluster.stop().await;
//! # Ok(()) }
//! ```
//!
//! # Recorded settings
//! At its first start with a data directory, a cluster records its address ranges, its DNS domain
//! and the fingerprints of its keys in the store. A later start, or another server, adopts the ones
//! that it is not given, and fails if it is given a different one, unless
//! [`with_changed_setting`](crate::Builder::with_changed_setting) names that [`Setting`]. Likewise,
//! a data directory records its [`Datastore`], and a server refuses to start on a store that has
//! lost its cluster or gone back in time. [`Error::setting`](crate::Error::setting) returns the
//! setting that such a refusal is about.
//!
//! A setting of [`ClusterNetwork`](crate::ClusterNetwork) is recorded by the first start that gives
//! it. [`Setting::Network`] replaces them all, so it can also reset one to its default.
//!
//! # Several servers
//! With the Raft store, [`invite_server`](crate::ControlPlane::invite_server) returns what another
//! server passes to [`join`](crate::Builder::join) and [`with_token`](crate::Builder::with_token).
//! Servers that share an external etcd, or a store of your own, instead need a copy of the first
//! one's `pki` directory. Every server serves the API; the loops run on an elected one.
//! [`with_virtual_ip`](crate::ClusterNetwork::with_virtual_ip) gives them one address.
//!
//! They compare their clocks and disks. One that is sick leaves the loops to a healthier one, and
//! one whose clock is a minute from that of most others responds with 503 until it is set.

pub(crate) mod address;
pub(crate) mod bindings;
pub(crate) mod certificate_files;
pub(crate) mod datastore;
pub(crate) mod etcd;
pub(crate) mod identity;
pub(crate) mod inherited_disks;
pub(crate) mod inherited_nodes;
mod keyring;
pub(crate) mod keys;
#[doc(hidden)]
pub mod kubeconfig_file;
mod members;
pub(crate) mod options;
pub(crate) mod peers;
#[cfg(feature = "rootless")]
pub(crate) mod pod_dialer;
pub(crate) mod postgres;
pub(crate) mod private_file;
pub(crate) mod renewal;
pub(crate) mod reports;
pub(crate) mod reserved_port;
mod rotation;
pub(crate) mod served;
pub(crate) mod settings;
#[cfg(feature = "etcd")]
pub(crate) mod snapshot_file;
#[cfg(feature = "etcd")]
pub(crate) mod snapshots;
pub(crate) mod socket;
pub(crate) mod store;
pub(crate) mod store_sockets;
pub(crate) mod upkeep;
#[cfg_attr(not(feature = "net-linux"), path = "server/virtual_ip/unavailable.rs")]
pub(crate) mod virtual_ip;
pub(crate) mod vitals;

pub use crate::recorded_setting::Setting;
pub use datastore::Datastore;
pub use etcd::ExternalEtcd;
#[cfg(feature = "etcd")]
pub use snapshots::SnapshotSchedule;

pub(crate) use options::Options;
pub(crate) use served::Served;
