//! A whole cluster inside a test, in virtual or real time.
//!
//! A [`TestCluster`] has the real API server, controllers, scheduler and kubelets. Its containers,
//! network and disks are simulated, so it needs no root, binary or socket. Code under test gets an
//! ordinary [`kube::Client`].
//!
//! ```
//! use k8s_openapi::api::core::v1::Pod;
//! use luthier::testing::{TestCluster, is_pod_ready, secs};
//!
//! TestCluster::builder().with_nodes(2).run(1, async |c| {
//!     c.image("db:*").ready_after(secs(30)).log("accepting connections");
//!     c.apply_yaml(
//!         "{ apiVersion: v1, kind: Pod, metadata: { name: db },
//!            spec: { containers: [{ name: db, image: 'db:16' }] } }",
//!     ).await?;
//!     c.until::<Pod>("db", is_pod_ready).await?;
//!     let log = c.api::<Pod>().logs("db", &Default::default()).await?;
//!     assert_eq!(log, "accepting connections\n");
//!     c.settle().await
//! });
//! ```
//!
//! | to | use |
//! |---|---|
//! | run in virtual time, where a seed gives one history | [`Builder::run`], [`Builder::seeds`] |
//! | run in real time, under `#[tokio::test]` | [`Builder::start`], and [`TestCluster::serve`] for a port |
//! | create objects | [`TestCluster::apply`], [`TestCluster::install`], [`TestCluster::api`] |
//! | wait | [`TestCluster::until`], [`TestCluster::eventually`], [`TestCluster::settle`] |
//! | script containers | [`TestCluster::image`] |
//! | run real containers | [`Builder::with_containers`], [`TestCluster::load_image`], [`TestCluster::fetch`] |
//! | run an operator | [`TestCluster::process`], [`TestCluster::service_account`] |
//! | print an operator's RBAC role | [`TestCluster::least_role`] |
//! | use another version of kube | [`ApiService`], [`TestCluster::until_dynamic`] |
//! | kill, restart and partition | [`Host`], [`Process`] |
//! | make API requests fail | [`TestCluster::faults`] |
//! | find mistakes in an operator | [`Builder::explore`], [`Builder::each_crash_point`], [`TestCluster::always`], [`TestCluster::assert_no_writes`] |
//!
//! # Features
//! The feature `testing` of `luthier` has all of this but real containers, which
//! `testing-containers` adds. `testing-api` builds only what a cluster with [`Builder::api_only`]
//! runs, and so lacks [`TestCluster::image`] and [`Builder::with_controllers`].
//!
//! # Caveats
//! Simulated nodes run no image, and their pods exchange no traffic. So a webhook or an aggregated
//! API exists only if it is among [`TestCluster::services`], or if a program of `process_main`
//! serves it. All masters share one store, which never fails.

mod apply;
mod authority;
mod builder;
mod cluster;
#[cfg(feature = "containers")]
mod containers;
mod crash_points;
mod explore;
mod faults;
mod host;
#[cfg(feature = "nodes")]
mod images;
mod kind;
mod least_role;
mod links;
mod load_balancer;
mod manifest;
mod master;
mod needed_rights;
mod node;
mod pace;
#[cfg(any(feature = "containers", unix))]
mod plain_json;
mod process;
#[cfg(any(feature = "containers", all(target_os = "linux", target_env = "gnu")))]
mod relay;
mod report;
mod requests;
mod run;
mod serve;
mod service;
mod settle;
mod shared;
mod standard_objects;
mod transport;
mod wait;

pub use builder::Builder;
pub use cluster::TestCluster;
#[cfg(feature = "containers")]
pub use containers::{ContainerOptions, ProgramImage, run_before_main, run_node_if_asked};
pub use crash_points::CrashPoint;
#[doc(hidden)]
pub use explore::smallest_value;
pub use explore::{
    Coverage, Disturbance, DisturbanceSet, Exploration, Explorer, Finding, Hint, Progress, Snapshot,
};
pub use faults::{Fault, Faults, Selection};
pub use host::Host;
#[cfg(feature = "nodes")]
pub use images::Image;
pub use kind::Kind;
pub use least_role::LeastRole;
pub use luthier_apiserver::Identity;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub use luthier_sim::{
    interpose,
    interposition::{Main, Unsupported, check_virtual_time},
};
pub use manifest::{Manifests, RenderOptions};
pub use node::NodeOptions;
#[doc(hidden)]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub use process::{CommandOutcome, CommandRunner};
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub use process::{Connection, PodOptions};
pub use process::{Exit, Process};
pub use requests::Request;
pub use run::{Failure, FailureKind};
pub use serve::Served;
pub use service::ApiService;
pub use wait::{is_node_ready, is_pod_ready, secs};

/// Any error, so that a test can use `?` on everything.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The result of a test or of one of its steps.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;
