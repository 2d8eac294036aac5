//! Controllers and operators for any Kubernetes.

#[doc(inline)]
pub use async_trait::async_trait;
#[doc(inline)]
pub use luthier_assembly::{connect, parse_kubeconfig, read_kubeconfig};
#[doc(inline)]
pub use luthier_core::{Cache, ControlLoop, Ctx, Next, Options, Sources};
#[doc(inline)]
pub use luthier_env::{Env, error_chain};
#[doc(inline)]
pub use luthier_kube::{
    Admission, ApiError, Controller, Error, ErrorKind, InformerBuilder, Informers, KubeSources,
    Monitoring, ObjectKey, Objects, ObjectsExt, Operator, Parts, ReconcileResult, Recorder,
    Trigger, VersionedField, WebhookCertificate, Webhooks, Writer, annotations_changed, conditions,
    controller_of, generation_changed, install_crds, key_of, labels_changed, replace_crds,
    shutdown_signal, time,
};
#[doc(no_inline)]
pub use {::k8s_openapi, ::kube};

/// The real API server in virtual time, with faults, for the tests of an operator.
///
/// These are the items that most tests need. [`crate::testing`] has the guide and all others.
#[cfg(feature = "testing-api")]
pub mod testing {
    #[doc(inline)]
    pub use luthier_testing::{
        Builder, Error, Explorer, Faults, Identity, Process, Request, Result, TestCluster,
        is_node_ready, is_pod_ready, secs,
    };
}
