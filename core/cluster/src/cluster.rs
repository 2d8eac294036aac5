//! A Kubernetes-compatible cluster inside your program.

#[doc(inline)]
pub use async_trait::async_trait;
#[cfg(feature = "api")]
#[doc(inline)]
pub use luthier_apiserver::{AdmissionHook, AdmissionRequest, Denial};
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
pub use luthier_assembly::{ClusterNetwork, DataDir, OverlayKind};
#[doc(inline)]
pub use luthier_assembly::{Error, ErrorKind, run_if_asked, terms};
#[cfg(feature = "client")]
#[doc(inline)]
pub use luthier_assembly::{Failover, connect, parse_kubeconfig, read_kubeconfig};
#[cfg(feature = "controllers")]
#[doc(inline)]
pub use luthier_controllers::Options as ControllerOptions;
#[doc(inline)]
pub use luthier_env::{Env, error_chain};
#[cfg(feature = "operator")]
#[doc(inline)]
pub use luthier_kube::shutdown_signal;
#[cfg(feature = "kubelet")]
#[doc(inline)]
pub use luthier_kubelet::Builder as KubeletBuilder;
#[doc(inline)]
pub use luthier_pki::JoinToken;
#[cfg(feature = "scheduler")]
#[doc(inline)]
pub use luthier_sched_kube::Profiles;
#[doc(no_inline)]
pub use {::k8s_openapi, ::kube};

/// The API server's settings, and the traits that extend it.
///
/// [`Builder::with_api`] takes a function that changes the [`Builder`](api::Builder) of this module.
#[cfg(feature = "api")]
pub mod api {
    #[doc(inline)]
    pub use luthier_apiserver::{ApiServer, AuditLog, Builder, Identity, Oidc, extend};
}
