//! The crates behind the other modules, and all features.
//!
//! Most programs need nothing here. Each part of Luthier is a crate of its own, with more items than
//! [`fleet`](crate::fleet), [`operator`](crate::operator) and [`cluster`](crate::cluster) show. Every
//! name on this page is also at the root, such as `luthier::kubelet` and `luthier::ControlPlane`.
//! [`kube`] is the crate behind `operator`; the crate that is named `kube` is [`kube_rs`].
//!
//! [`ComponentRunner`] runs the controllers or the scheduler against any API server.
//!
//! # Features
//! Without any feature, `luthier` has only [`env`](mod@crate::env), [`core`](crate::core) and
//! [`store`](crate::store), and no Kubernetes types. A feature enables those that it needs.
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
//! | `orchestrator` | [`orchestrator`], [`sched`](crate::sched), [`runtime`](crate::runtime) and [`net`](crate::net), still without Kubernetes types |
//! | `fleet` | [`fleet`](crate::fleet): servers on Raft, agents and a client, without Kubernetes types |
//! | `program` | [`fleet::Program`](crate::fleet::Program): the commands, the HTTP API and the status page of a fleet |
//! | `fleet-network` | routes or a mesh, and names, between a fleet's containers |
//! | `membership` | [`membership`]: the identity, keys, tokens and backups of servers on Raft |
//! | `testing` | [`testing`](crate::testing) |
//! | `testing-containers` | [`testing`](crate::testing) with real containers: [`with_containers`](crate::testing::Builder::with_containers) |
//! | `testing-api` | [`testing`](crate::testing) for [`api_only`](crate::testing::Builder::api_only) clusters, and [`sim`]; builds no kubelet, controllers or scheduler |
//! | `cluster` | all that real servers and workers need: `server`, `worker`, `etcd`, `controllers`, `scheduler`, `oci`, `net-linux`, `net-cni`, `net-node`, `net-wireguard`, `rootless` |
//! | `cli` | [`Cli`](crate::cluster::Cli), with all that the `luthier` binary has |
//! | `server` | a data directory, certificates, a port and Raft for the control plane; [`admin`] |
//! | `console` | the web [`console`], which a server then serves |
//! | `worker` | [`Worker`], with host programs and userspace Services |
//! | `containers` | pull credentials, logs and probes over any runtime. `fleet` and `kubelet` have it |
//! | `plugins`, `csi`, `devices` | for a kubelet: the registration of drivers; CSI volumes; device plugins and DRA. `worker` has all three |
//! | `raft`, `etcd`, `postgres`, `journal` | stores: replicated on disk, the etcd protocol, shared through PostgreSQL, on a database of your own |
//! | `process`, `oci`, `cri`, `docker` | runtimes: host programs; containers without a daemon; containerd and CRI-O; Docker Engine |
//! | `rootless` | containers and a pod network for a user who is not root: [`DataDir::enter_namespaces`] |
//! | `user-namespaces` | the namespaces alone, for an agent of a fleet: [`fleet::rootless`](crate::fleet::rootless) |
//! | `net-userspace`, `net-linux` | networks: a Service proxy; pod addresses, VXLAN, nftables, NetworkPolicy and DNS |
//! | `net-cni` | CNI plugins as the pod network, and the built-in networks as a CNI plugin |
//! | `net-node` | a node's whole network, without Kubernetes types |
//! | `net-wireguard` | an encrypted overlay, which also connects nodes behind NAT |
//! | `simulated` | the simulated runtime, and [`sim`], which runs code in virtual time |
//! | `contracts` | the contract tests of the five traits |
//! | `full` | all of the above |
//! | `v1_36` | k8s-openapi's version, for a program that does not depend on that crate itself |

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
#[cfg(feature = "csi")]
pub use luthier_csi as csi;
#[cfg(feature = "devices")]
pub use luthier_devices as devices;
#[cfg(feature = "operator")]
pub use luthier_kube as kube;
#[cfg(feature = "kubelet")]
pub use luthier_kubelet as kubelet;
#[cfg(feature = "membership")]
pub use luthier_membership as membership;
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
#[cfg(feature = "cri")]
pub use luthier_runtime_cri as runtime_cri;
#[cfg(feature = "docker")]
pub use luthier_runtime_docker as runtime_docker;
#[cfg(feature = "oci")]
pub use luthier_runtime_oci as runtime_oci;
#[cfg(feature = "scheduler")]
pub use luthier_sched_kube as sched_kube;
#[cfg(any(feature = "simulated", feature = "testing-api"))]
pub use luthier_sim as sim;
#[cfg(feature = "etcd")]
pub use luthier_store_etcd as store_etcd;
#[cfg(feature = "postgres")]
pub use luthier_store_postgres as store_postgres;
#[cfg(feature = "raft")]
pub use luthier_store_raft as store_raft;
#[cfg(feature = "api")]
pub use luthier_tunnel as tunnel;
