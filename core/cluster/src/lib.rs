//! A Kubernetes-compatible cluster as a library.
//!
//! [`ControlPlane`] runs the API server over a store, with the controllers and the scheduler. By
//! default all state is in memory and no port is opened:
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
//! # Parts
//! | to | use | feature |
//! |---|---|---|
//! | run a durable server on a port, alone or one of several | [`Builder::data_dir`], [`Builder::listen`]; see [`server`] | `server` |
//! | run a real node | [`ControlPlane::local_worker`], or [`Worker`] on another machine | `worker` |
//! | add your own store, scheduler, loops or admission | [`Builder`] | `api` |
//! | manage tokens, servers and snapshots | [`admin`] | `server` |
//! | test an operator, with simulated nodes and faults | [`testing::TestCluster`] | `testing` |
//! | write an operator | [`kube::Operator`], [`kube::Controller`] | `operator` |
//! | build an orchestrator without Kubernetes | [`orchestrator`] | `orchestrator` |
//! | run the controllers or the scheduler against any API server | [`ComponentRunner`] | `controllers`, `scheduler` |
//! | connect to a remote API server, and detect dead connections | [`connect`] | `client` |
//!
//! The five traits are [`store::Store`], [`core::ControlLoop`], [`sched::Scheduler`],
//! [`runtime::ContainerRuntime`] and [`net::NetworkPlugin`]. Each part is a crate of its own,
//! re-exported here. [`kube`] is Luthier's operator kit; the `kube` crate that Luthier uses is
//! [`kube_rs`], beside [`k8s_openapi`]. The guide is in `docs/sdk` of the repository.
//!
//! # Features
//! Without any feature, the crate has only [`mod@env`], [`core`] and [`store`], and no Kubernetes
//! types. A feature enables those that it needs. On this page, a name in brackets belongs to a
//! feature that is off in your build.
//!
//! | feature | adds |
//! |---|---|
//! | `api` (default) | the API server, and [`ControlPlane`] |
//! | `controllers`, `scheduler` (default) | those parts of the control plane |
//! | `kubelet` (default) | the kubelet, and [`ControlPlane::kubelet`] |
//! | `descriptions` (default) | the texts of `kubectl explain` |
//! | `kubernetes` | [`pki`], [`outbound`], and the re-exports of kube and k8s-openapi |
//! | `client` | [`connect`] and [`Join`] |
//! | `operator` | informers, election and helpers for controllers; [`Builder::with_loop`] |
//! | `orchestrator` | [`orchestrator`], [`sched`], [`runtime`] and [`net`], still without Kubernetes types |
//! | `fleet` | `orchestrator::fleet`: servers on Raft, agents and a client, without Kubernetes types |
//! | `fleet-network` | routes or a mesh, and names, between a fleet's containers |
//! | `membership` | [`membership`]: the identity, keys, tokens and backups of servers on Raft |
//! | `testing` | [`testing`] |
//! | `testing-containers` | [`testing`] with real containers: [`testing::Builder::with_containers`] |
//! | `testing-api` | [`testing`] for [`testing::Builder::api_only`] clusters, and [`sim`]; builds no kubelet, controllers or scheduler |
//! | `cluster` | all that real servers and workers need: `server`, `worker`, `etcd`, `controllers`, `scheduler`, `oci`, `net-linux`, `net-cni`, `net-node`, `net-wireguard`, `rootless` |
//! | `server` | a data directory, certificates, a port and Raft for the control plane; [`admin`] |
//! | `console` | the web [`console`], which a server then serves |
//! | `worker` | [`Worker`], with host programs and userspace Services |
//! | `containers` | pull credentials, logs and probes over any runtime. `fleet` and `kubelet` have it |
//! | `plugins`, `csi`, `devices` | for a kubelet: the registration of drivers; CSI volumes; device plugins and DRA. `worker` has all three |
//! | `raft`, `etcd`, `journal` | stores: replicated on disk, the etcd protocol, on a database of your own |
//! | `process`, `oci`, `cri`, `docker` | runtimes: host programs; containers without a daemon; containerd and CRI-O; Docker Engine |
//! | `rootless` | containers and a pod network for a user who is not root: [`DataDir::enter_namespaces`] |
//! | `net-userspace`, `net-linux` | networks: a Service proxy; pod addresses, VXLAN, nftables, NetworkPolicy and DNS |
//! | `net-cni` | CNI plugins as the pod network, and the built-in networks as a CNI plugin |
//! | `net-node` | a node's whole network, without Kubernetes types |
//! | `net-wireguard` | an encrypted overlay, which also connects nodes behind NAT |
//! | `simulated` | the simulated runtime, and [`sim`], which runs code in virtual time |
//! | `contracts` | the contract tests of the five traits |
//! | `full` | all of the above |
//! | `v1_36` | k8s-openapi's version, for a program that does not depend on that crate itself |
//!
//! # Guarantees
//! - Every component is an API client with its own identity, and is authorized as if it connected
//!   over the network.
//! - A builder never discards an earlier call silently, and rejects unknown names.
//! - The crate installs no signal handler, logger or crypto provider. Only [`run_if_asked`] reads
//!   the program's arguments, and only a simulation installs a panic hook.
//!
//! # Caveats
//! Without [`Builder::data_dir`], Secrets are stored unencrypted, unless the API server is given an
//! encryption key.

// The overview links to the items of every feature.
#![cfg_attr(not(feature = "full"), allow(rustdoc::broken_intra_doc_links))]

#[cfg(feature = "kubernetes")]
pub mod cluster;
#[cfg(feature = "orchestrator")]
pub mod fleet;
#[cfg(feature = "operator")]
pub mod operator;

#[cfg(feature = "server")]
pub use luthier_assembly::admin;
#[cfg(feature = "net-cni")]
pub use luthier_assembly::cni;
#[cfg(any(feature = "server", feature = "worker"))]
pub use luthier_assembly::machine;
#[cfg(any(feature = "server", feature = "testing-api"))]
pub use luthier_assembly::manifests;
#[cfg(feature = "server")]
pub use luthier_assembly::server;
#[cfg(feature = "worker")]
pub use luthier_assembly::worker;
#[cfg(feature = "testing-api")]
#[doc(inline)]
pub use luthier_testing as testing;

#[cfg(feature = "worker")]
pub use luthier_assembly::Worker;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use luthier_assembly::write_private;
#[cfg(feature = "api")]
pub use luthier_assembly::{Builder, ControlPlane};
#[cfg(feature = "client")]
pub use luthier_assembly::{ClusterGuard, Failover, connect, parse_kubeconfig, read_kubeconfig};
#[cfg(any(feature = "server", feature = "worker"))]
pub use luthier_assembly::{ClusterNetwork, OverlayKind};
#[cfg(any(feature = "controllers", feature = "scheduler"))]
pub use luthier_assembly::{ComponentRunner, ControlPlaneComponent};
#[cfg(any(feature = "server", feature = "worker"))]
pub use luthier_assembly::{DataDir, DataDirSource, Defaults};
pub use luthier_assembly::{Error, ErrorKind, compact_periodically, run_if_asked, terms};
#[cfg(feature = "client")]
pub use luthier_assembly::{Join, Joined};
#[cfg(any(feature = "controllers", feature = "scheduler"))]
#[allow(deprecated)]
pub use luthier_assembly::{Leading, Role};

pub use async_trait::async_trait;
#[cfg(feature = "kubernetes")]
pub use {::k8s_openapi, ::kube as kube_rs};

#[cfg(feature = "api")]
pub use luthier_apiserver as apiserver;
#[cfg(feature = "console")]
pub use luthier_console as console;
#[cfg(feature = "containers")]
pub use luthier_containers as containers;
#[cfg(feature = "controllers")]
pub use luthier_controllers as controllers;
pub use luthier_core as core;
#[cfg(feature = "csi")]
pub use luthier_csi as csi;
#[cfg(feature = "devices")]
pub use luthier_devices as devices;
pub use luthier_env as env;
#[cfg(feature = "operator")]
pub use luthier_kube as kube;
#[cfg(feature = "kubelet")]
pub use luthier_kubelet as kubelet;
#[cfg(feature = "membership")]
pub use luthier_membership as membership;
#[cfg(feature = "orchestrator")]
pub use luthier_net as net;
#[cfg(feature = "net-cni")]
pub use luthier_net_cni as net_cni;
#[cfg(feature = "net-linux")]
pub use luthier_net_dns as net_dns;
#[cfg(feature = "kubelet")]
pub use luthier_net_kube as net_kube;
#[cfg(feature = "net-linux")]
pub use luthier_net_linux as net_linux;
#[cfg(feature = "net-node")]
pub use luthier_net_node as net_node;
#[cfg(feature = "net-wireguard")]
pub use luthier_net_wireguard as net_wireguard;
#[cfg(feature = "orchestrator")]
pub use luthier_orchestrator as orchestrator;
#[cfg(feature = "kubernetes")]
pub use luthier_outbound as outbound;
#[cfg(feature = "kubernetes")]
pub use luthier_pki as pki;
#[cfg(feature = "plugins")]
pub use luthier_plugins as plugins;
#[cfg(feature = "rootless")]
pub use luthier_rootless as rootless;
#[cfg(feature = "orchestrator")]
pub use luthier_runtime as runtime;
#[cfg(feature = "cri")]
pub use luthier_runtime_cri as runtime_cri;
#[cfg(feature = "docker")]
pub use luthier_runtime_docker as runtime_docker;
#[cfg(feature = "oci")]
pub use luthier_runtime_oci as runtime_oci;
#[cfg(feature = "orchestrator")]
pub use luthier_sched as sched;
#[cfg(feature = "scheduler")]
pub use luthier_sched_kube as sched_kube;
#[cfg(any(feature = "simulated", feature = "testing-api"))]
pub use luthier_sim as sim;
pub use luthier_store as store;
#[cfg(feature = "etcd")]
pub use luthier_store_etcd as store_etcd;
#[cfg(feature = "raft")]
pub use luthier_store_raft as store_raft;
#[cfg(feature = "api")]
pub use luthier_tunnel as tunnel;

/// Runs the examples of the README as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;

/// Runs the example of the page on health checks as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/operate/health.md")]
struct HealthPage;

/// Runs the examples of the guide to testing as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/testing.md")]
struct TestingGuide;

/// Runs the examples of the guide to faults as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/faults.md")]
struct FaultsGuide;

/// Runs the examples of the guide to whole programs as doctests.
#[cfg(all(doctest, target_os = "linux", target_env = "gnu"))]
#[doc = include_str!("../../../docs/sdk/programs.md")]
struct ProgramsGuide;

/// Runs the examples of the guide to controllers as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/controllers.md")]
struct ControllersGuide;

/// Runs the example of the guide to webhooks as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/webhooks.md")]
struct WebhooksGuide;

/// Runs the examples of the guide to orchestrators as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/orchestrator.md")]
struct OrchestratorGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-containers.md")]
struct FleetContainersGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-operations.md")]
struct FleetOperationsGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/fleet-testing.md")]
struct FleetTestingGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/orchestrator-parts.md")]
struct OrchestratorPartsGuide;

/// Runs the examples of the guide to the five traits as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/traits.md")]
struct TraitsGuide;

/// Runs the examples of the guide to embedding as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/embedding.md")]
struct EmbeddingGuide;

/// Runs the example of the guide to extending the API server as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/sdk/api-server.md")]
struct ApiServerGuide;
