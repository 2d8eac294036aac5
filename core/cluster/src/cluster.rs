//! A Kubernetes-compatible cluster inside your program.
//!
//! A [`ControlPlane`] is the API server with the controllers and the scheduler, and a [`Worker`] is
//! a node. Their builders take your own store, scheduler, control loops, admission rules, container
//! runtime and network. With the feature `cli`, [`Cli`] is the whole `luthier` command line as a
//! library, and takes the same parts. [Tasks](#tasks) lists the items by task.
//!
//! # A first program
//! ```toml
//! [dependencies]
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//!
//! [dependencies.luthier]
//! path = "../luthier/core/cluster"
//! default-features = false
//! features = ["cluster", "v1_36"]
//! ```
//!
//! `v1_36` selects the version of `k8s_openapi`, which this module re-exports with `kube`. Leave
//! it out if you depend on that crate yourself. The feature `cluster` builds only for Linux. This
//! first program needs no more than the default features, which also build for macOS.
//!
//! This program starts a control plane with a rule of its own, and tries the rule. All state is in
//! memory, and no port is opened.
//!
//! ```
//! use luthier::cluster::k8s_openapi::api::core::v1::ConfigMap;
//! use luthier::cluster::kube::{Api, api::PostParams};
//! use luthier::cluster::{ControlPlane, Env};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let builder = ControlPlane::builder(Env::real()).admit::<ConfigMap>(|request| {
//!         let mut entries = request.object.data.iter().flatten();
//!         if entries.any(|(key, _)| key == "password") {
//!             return Err("a password belongs in a Secret".into());
//!         }
//!         Ok(())
//!     });
//!     let cluster = builder.start().await?;
//!
//!     let maps = Api::<ConfigMap>::namespaced(cluster.admin(), "default");
//!     let mut map = ConfigMap::default();
//!     map.metadata.name = Some("settings".into());
//!     map.data = Some([("password".into(), "1234".into())].into());
//!     let error = maps.create(&PostParams::default(), &map).await.unwrap_err();
//!     println!("{error}");
//! #     assert!(error.to_string().contains("belongs in a Secret"));
//!
//!     map.data = Some([("colour".into(), "green".into())].into());
//!     maps.create(&PostParams::default(), &map).await?;
//!
//!     cluster.stop().await;
//!     Ok(())
//! }
//! ```
//!
//! # A cluster that runs pods
//! This one keeps its state in `./data`, serves `kubectl --kubeconfig data/kubeconfig`, and has a
//! node until Ctrl-C. It needs no root, since its pods are programs of the host, with
//! images such as `host:/bin/sleep`. [`RuntimeKind`] and [`NetworkKind`] have the kinds for
//! containers with addresses of their own.
//!
//! ```no_run
//! use luthier::cluster::{ControlPlane, Env, NetworkKind, RuntimeKind};
//! use luthier::cluster::{run_if_asked, shutdown_signal};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // This comes first, because each pod starts this program again as its shim.
//!     run_if_asked();
//!
//!     // Failures that are retried are only logged.
//!     tracing_subscriber::fmt::init();
//!
//!     tokio::runtime::Runtime::new()?.block_on(async {
//!         let cluster = ControlPlane::builder(Env::real())
//!             .data_dir("data")
//!             .with_node_ip([127, 0, 0, 1])
//!             .listen("127.0.0.1:6443")
//!             .start()
//!             .await?;
//!         let worker = cluster
//!             .local_worker("node-1")
//!             .with_built_in_runtime(RuntimeKind::Process.into())
//!             .with_network_kind(NetworkKind::Host)
//!             .with_kubelet_address([127, 0, 0, 1])
//!             .start()
//!             .await?;
//!
//!         shutdown_signal().await?;
//!         worker.shutdown().await?;
//!         cluster.stop().await;
//!         Ok(())
//!     })
//! }
//! ```
//!
//! # Tasks
//! | to | use |
//! |---|---|
//! | add your parts to the `luthier` command line | [`Cli`], with the feature `cli` |
//! | add a server or a node on another machine | [`Builder::join`], [`Worker::builder`], [`JoinToken`] |
//! | run containers without root | [`DataDir::enter_namespaces`] |
//! | reject or change objects | [`Builder::admit`], [`Builder::mutate`] |
//! | run a controller inside the control plane | [`Builder::with_loop`], [`Controller`]; this feature includes all of [`operator`](crate::operator) |
//! | set the limits and the eviction of a node | [`WorkerBuilder::with_kubelet`], [`kubelet::KubeletOptions`] |
//! | add a scheduler or its plugins | [`Builder::with_scheduler`], [`Profiles`] |
//! | keep the state in etcd, in PostgreSQL, or in a store of your own | [`Builder::with_datastore`], [`Builder::with_store`] |
//! | use a runtime or a network of your own | [`WorkerBuilder::with_runtime`], [`WorkerBuilder::with_network`] |
//! | serve only kinds of your own, alone or behind Kubernetes | [`Builder::without_workloads`], [`Builder::aggregated_by`] |
//! | add built-in kinds, or authentication of your own | [`Builder::with_api`], [`api::extend`] |
//! | apply a folder of manifests | [`manifests`] |
//! | manage tokens, servers, certificates and backups | [`admin`] |
//! | test with simulated nodes and faults | [`TestCluster`](crate::testing::TestCluster), with the feature `testing` |
//!
//! The manual goes on in `docs/sdk/embedding.md` and `docs/sdk/command-line.md`.
//!
//! # Guarantees
//! - Every component is an API client with its own identity, and is authorized as if it connected
//!   over the network.
//! - A builder never discards an earlier call silently, and rejects unknown names.
//!
//! # Caveats
//! Without [`Builder::data_dir`], Secrets are stored unencrypted, unless the API server is given an
//! encryption key.

#[doc(inline)]
pub use async_trait::async_trait;
#[cfg(feature = "api")]
#[doc(inline)]
pub use luthier_apiserver::{AdmissionHook, AdmissionRequest, Denial, Identity, Operation};
#[cfg(feature = "server")]
#[doc(inline)]
pub use luthier_assembly::admin;
#[cfg(any(feature = "server", feature = "testing-api"))]
#[doc(inline)]
pub use luthier_assembly::manifests;
#[cfg(all(feature = "server", feature = "etcd"))]
#[doc(inline)]
pub use luthier_assembly::server::SnapshotSchedule;
#[cfg(feature = "server")]
#[doc(inline)]
pub use luthier_assembly::server::{Datastore, ExternalEtcd, Setting};
#[cfg(feature = "worker")]
#[doc(inline)]
pub use luthier_assembly::worker::{
    Builder as WorkerBuilder, BuiltInRuntime, Event as WorkerEvent, NetworkKind, RuntimeKind,
    Worker,
};
#[cfg(feature = "api")]
#[doc(inline)]
pub use luthier_assembly::{Builder, ControlPlane};
#[cfg(any(feature = "server", feature = "worker"))]
#[doc(inline)]
pub use luthier_assembly::{ClusterNetwork, DataDir, Defaults, OverlayKind};
#[doc(inline)]
pub use luthier_assembly::{Error, ErrorKind, run_if_asked, terms};
#[cfg(feature = "client")]
#[doc(inline)]
pub use luthier_assembly::{Failover, connect, parse_kubeconfig, read_kubeconfig};
#[cfg(feature = "cli")]
#[doc(inline)]
pub use luthier_commands::Cli;
#[cfg(feature = "controllers")]
#[doc(inline)]
pub use luthier_controllers::Options as ControllerOptions;
#[doc(inline)]
pub use luthier_core::{ControlLoop, Next};
#[doc(inline)]
pub use luthier_env::{Env, error_chain};
#[cfg(feature = "operator")]
#[doc(inline)]
pub use luthier_kube::{Controller, Parts, ReconcileResult, Writer, shutdown_signal};
#[cfg(feature = "kubelet")]
#[doc(inline)]
pub use luthier_kubelet::Builder as KubeletBuilder;
#[doc(inline)]
pub use luthier_pki::JoinToken;
#[cfg(feature = "scheduler")]
#[doc(inline)]
pub use luthier_sched_kube::{Plugin as SchedulerPlugin, Profiles};
#[cfg(feature = "postgres")]
#[doc(inline)]
pub use luthier_store_postgres::{PostgresOptions, PostgresStore};
#[doc(no_inline)]
pub use {::k8s_openapi, ::kube};

/// The API server's settings, and the traits that extend it.
///
/// [`Builder::with_api`] takes a function that changes the [`Builder`](api::Builder) of this module.
#[cfg(feature = "api")]
pub mod api {
    #[doc(inline)]
    pub use luthier_apiserver::{
        Access, ApiServer, ApiService, AuditLog, Builder, ClientAddress, Identity, LocalServices,
        Oidc, Proxies, authentication::Authenticator as TokenAuthenticator, encryption::Encryptor,
        extend, terms,
    };
    #[doc(inline)]
    pub use luthier_pki::{CertificateAuthority, TokenKey};
}

#[cfg(feature = "console")]
#[doc(inline)]
pub use luthier_console as console;

/// The kubelet of a node, its settings, and volumes of your own.
#[cfg(feature = "kubelet")]
pub mod kubelet {
    #[cfg(feature = "controllers")]
    #[doc(inline)]
    pub use luthier_controllers::LocalDirectories;
    #[doc(inline)]
    pub use luthier_kubelet::{
        Kubelet, KubeletOptions, VolumeContext, VolumePlugin, VolumeSource, VolumeStats,
    };
}

/// Virtual time for the tests of a control plane of your own.
///
/// [`crate::testing`] has a whole cluster, with simulated nodes and faults.
#[cfg(any(feature = "simulated", feature = "testing-api"))]
pub mod testing {
    #[doc(inline)]
    pub use luthier_sim::{Sim, run};
}
