//! A Kubernetes-compatible cluster as a library.
//!
//! [`ControlPlane`] is the API over a store with the control loops and the scheduler of a cluster; what you do not want you leave out.
//! Every part behind it is a crate of its own, re-exported here, and can be used without this one.
//!
//! ```
//! use k8s_openapi::api::core::v1::ConfigMap;
//! use kube::{Api, api::PostParams};
//! use luthier::{ControlPlane, env::Env};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let cluster = ControlPlane::builder(Env::simulated(1)).start().await?;
//! let maps = Api::<ConfigMap>::namespaced(cluster.admin(), "default");
//! let map = serde_json::from_str(r#"{ "metadata": { "name": "greeting" }, "data": { "text": "hello" } }"#)?;
//! assert!(maps.create(&PostParams::default(), &map).await?.metadata.uid.is_some());
//! cluster.stop().await;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # }).unwrap();
//! ```
//!
//! A machine that runs pods is a [`Kubelet`](kubelet::Kubelet): [`ControlPlane::worker`] makes one in this process, and [`Join`]
//! gets one elsewhere into the cluster. [`Leading`] runs control loops or scheduler against any API server, alone or elected.
//! [`connect`] makes a client for a remote API server that notices dead connections, and
//! [`compact_periodically`] bounds the history of an external etcd.
//!
//! # Features
//! - `simulated`: nodes that run nothing, and `sim`, which runs all of this in virtual time.
//!
//! # Guarantees
//! - All parts speak to the API as users of their own, under the same rules as if they came over the network.
//! - No signal handler, logger or panic hook is installed, and neither environment nor arguments are read.
//!
//! # Caveats
//! Unless told otherwise everything is in memory and nothing listens: give it a store that lasts, and
//! [`serve`](apiserver::ApiServer::serve) the API on a socket. Without a `Sealer` Secrets are in clear in the store. The package
//! `luthier-cli` shows how a whole cluster is put together.

mod compaction;
mod control_plane;
mod error;
mod explanations;
mod join;
mod leading;
mod remote;

pub use compaction::compact_periodically;
pub use control_plane::{Builder, ControlPlane};
pub use error::Error;
pub use join::{Join, Joined};
pub use leading::{Leading, Role};
pub use remote::connect;

pub use luthier_apiserver as apiserver;
pub use luthier_controllers as controllers;
pub use luthier_core as core;
pub use luthier_env as env;
pub use luthier_kube as kube;
pub use luthier_kubelet as kubelet;
pub use luthier_net as net;
pub use luthier_net_kube as net_kube;
pub use luthier_pki as pki;
pub use luthier_runtime as runtime;
pub use luthier_sched as sched;
pub use luthier_sched_kube as sched_kube;
#[cfg(feature = "simulated")]
pub use luthier_sim as sim;
pub use luthier_store as store;

/// So that what the README shows compiles and does what it says.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
