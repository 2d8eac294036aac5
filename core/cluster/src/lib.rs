//! A Kubernetes-compatible cluster as a library.
//!
//! [`ControlPlane`] runs the API server over a store, with the controllers and the scheduler. The
//! controllers and the scheduler can be disabled at run time, but this crate always compiles them.
//! Each part is a separate crate, re-exported here; depend on those crates directly to build less.
//!
//! ```
//! use k8s_openapi::api::core::v1::ConfigMap;
//! use kube::{Api, api::PostParams};
//! use luthier::{ControlPlane, env::Env};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time()
//! #     .start_paused(true).build().unwrap().block_on(async {
//! let cluster = ControlPlane::builder(Env::simulated(1)).start().await?;
//! let maps = Api::<ConfigMap>::namespaced(cluster.admin(), "default");
//! let map = r#"{ "metadata": { "name": "greeting" }, "data": { "text": "hello" } }"#;
//! let map = serde_json::from_str(map)?;
//! assert!(maps.create(&PostParams::default(), &map).await?.metadata.uid.is_some());
//! cluster.stop().await;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # }).unwrap();
//! ```
//!
//! - [`ControlPlane::worker`] creates a [`Kubelet`](kubelet::Kubelet) in this process, and [`Join`]
//!   joins a remote machine to the cluster.
//! - [`ComponentRunner`] runs the controllers or the scheduler against any API server, with or
//!   without leader election.
//! - [`connect`] creates a client for a remote API server that detects dead connections.
//! - [`compact_periodically`] bounds the history of an external etcd.
//!
//! # Features
//! - `simulated`: a simulated container runtime, and `sim`, which runs a cluster in virtual time.
//!
//! # Guarantees
//! - Every component is an API client with its own identity, and is authorized as if it connected
//!   over the network.
//! - The crate installs no signal handler, logger or panic hook, and reads neither environment
//!   variables nor arguments.
//!
//! # Caveats
//! By default all state is in memory and no port is opened. For a real cluster, supply a durable
//! store and [`serve`](apiserver::ApiServer::serve) the API on a socket. Secrets are stored
//! unencrypted unless the API server is given an encryption key. The `luthier-cli` package shows
//! how to assemble a complete cluster.

mod compaction;
mod compat;
mod component;
mod control_plane;
mod error;
mod explanations;
mod join;
mod remote;

pub use compaction::compact_periodically;
#[allow(deprecated)]
pub use compat::{Leading, Role};
pub use component::{ComponentRunner, ControlPlaneComponent};
pub use control_plane::{Builder, ControlPlane};
pub use error::{Error, ErrorKind};
pub use join::{Join, Joined};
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

/// Runs the examples of the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;

/// Runs the example of the page on health checks as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/health.md")]
struct HealthPage;
