//! Controllers and operators for any Kubernetes.
//!
//! You write a function that reconciles one object. A [`Controller`] calls it whenever the object
//! or one of its children changes, and an [`Operator`] runs your controllers, with their
//! definitions, caches, election and probes. The client and the objects are those of the crates
//! `kube` and `k8s-openapi`. [Tasks](#tasks) lists the items by task.
//!
//! # A first program
//! ```toml
//! [dependencies]
//! k8s-openapi = { version = "0.29", features = ["v1_36"] }
//! kube = { version = "5.3", features = ["derive", "runtime"] }
//! schemars = "1"
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//!
//! [dependencies.luthier]
//! path = "../luthier/core/cluster"
//! default-features = false
//! features = ["operator"]
//! ```
//!
//! This operator defines the kind Site, and keeps a ConfigMap for each. It runs against the cluster
//! of your kubeconfig, or that of its pod, until Ctrl-C.
//!
//! ```
//! # mod program {
//! use k8s_openapi::api::core::v1::ConfigMap;
//! use luthier::operator::{Controller, Env, Next, Operator, ReconcileResult, Writer};
//! use serde::{Deserialize, Serialize};
//! use std::sync::Arc;
//!
//! #[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
//! #[kube(group = "example.com", version = "v1", kind = "Site", namespaced)]
//! struct SiteSpec {
//!     text: String,
//! }
//!
//! /// Runs whenever a Site or its ConfigMap changes, and again after an error.
//! async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
//!     let page = serde_json::json!({ "data": { "page": site.spec.text } });
//!     writer.apply_owned::<ConfigMap>(&*site, page).await?;
//!     Ok(Next::Done)
//! }
//!
//! fn operator(env: Env, client: kube::Client) -> Operator {
//!     Operator::new(env, client).with_crd::<Site>().with_loop(|parts| {
//!         Controller::new("sites", parts, &parts.informers.all(), publish)
//!             .owns(&parts.informers.all::<ConfigMap>())
//!     })
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Failures that are retried are only logged.
//!     tracing_subscriber::fmt::init();
//!
//!     let client = kube::Client::try_default().await?;
//!     let stop = luthier::operator::shutdown_signal();
//!     operator(Env::real(), client).run_until(stop).await?;
//!     Ok(())
//! }
//! # // A test must leave the cluster of the kubeconfig alone.
//! # pub fn run_in_test_cluster() {
//! #     use luthier::operator::testing::{Identity, TestCluster};
//! #     TestCluster::builder().api_only().run(1, async |c| {
//! #         c.install::<Site>().await?;
//! #         let program = |env, client| operator(env, client).run();
//! #         let _operator = c.process_with_env("sites", Identity::admin(), program);
//! #         c.apply_object(&Site::new("shop", SiteSpec { text: "open".into() })).await?;
//! #         c.until("shop", |map: &ConfigMap| map.data.is_some()).await?;
//! #         Ok(())
//! #     });
//! # }
//! # }
//! # fn main() { program::run_in_test_cluster() }
//! ```
//!
//! # A first test
//! ```toml
//! [dev-dependencies.luthier]
//! path = "../luthier/core/cluster"
//! default-features = false
//! features = ["testing"]
//! ```
//!
//! A [`TestCluster`](testing::TestCluster) is the real API server in virtual time, so you need no
//! cluster to try the operator. Here its first three writes fail.
//!
//! ```test_harness
//! # use k8s_openapi::api::core::v1::ConfigMap;
//! # use luthier::operator::{Controller, Env, Next, Operator, ReconcileResult, Writer};
//! # use serde::{Deserialize, Serialize};
//! # use std::sync::Arc;
//! # #[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, schemars::JsonSchema)]
//! # #[kube(group = "example.com", version = "v1", kind = "Site", namespaced)]
//! # struct SiteSpec {
//! #     text: String,
//! # }
//! # /// Runs whenever a Site or its ConfigMap changes, and again after an error.
//! # async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
//! #     let page = serde_json::json!({ "data": { "page": site.spec.text } });
//! #     writer.apply_owned::<ConfigMap>(&*site, page).await?;
//! #     Ok(Next::Done)
//! # }
//! # fn operator(env: Env, client: kube::Client) -> Operator {
//! #     Operator::new(env, client).with_crd::<Site>().with_loop(|parts| {
//! #         Controller::new("sites", parts, &parts.informers.all(), publish)
//! #             .owns(&parts.informers.all::<ConfigMap>())
//! #     })
//! # }
//! #[test]
//! fn site_is_published_although_writes_fail() {
//!     use luthier::operator::testing::{Identity, TestCluster};
//!
//!     TestCluster::builder().api_only().run(1, async |c| {
//!         c.install::<Site>().await?;
//!         c.faults().on("patch", "configmaps").fail(500).times(3);
//!         let program = |env, client| operator(env, client).run();
//!         let _operator = c.process_with_env("sites", Identity::admin(), program);
//!
//!         c.apply_object(&Site::new("shop", SiteSpec { text: "open".into() })).await?;
//!         c.until("shop", |map: &ConfigMap| map.data.is_some()).await?;
//!
//!         let map = c.api::<ConfigMap>().get("shop").await?;
//!         assert_eq!(map.data.unwrap()["page"], "open");
//!         Ok(())
//!     });
//! }
//! ```
//!
//! # Tasks
//! | to | use |
//! |---|---|
//! | write a status, with conditions | [`Writer::apply_status`], [`conditions`] |
//! | reconcile again later | [`Next`] |
//! | delete children that are no longer wanted | [`Controller::prunes`] |
//! | react to other objects, or to the outside | [`Controller::watches`], [`Trigger`] |
//! | clean up before an object is deleted | [`Controller::with_finalizer`] |
//! | read objects from a cache | [`Informers`], [`Objects`], [`Cache`] |
//! | record events | [`Recorder`] |
//! | run several replicas | [`Operator::with_election`] |
//! | serve probes and metrics | [`Operator::listen`] |
//! | validate, default or convert objects | [`Webhooks`], [`Operator::with_webhooks`] |
//! | write a loop with keys of your own | [`ControlLoop`], [`KubeSources`] |
//! | detect a dead connection to the API server | [`connect`] |
//! | crash the operator after each write | [`testing::Builder::each_crash_point`] |
//! | search for an operator's bugs | [`testing::Explorer`] |
//!
//! The [reference](luthier_kube) describes the parts together. The manual goes on in
//! `docs/sdk/controllers.md`, and `examples/custom-controller` is a whole program to copy.

#[doc(inline)]
pub use async_trait::async_trait;
#[doc(inline)]
pub use luthier_assembly::{connect, parse_kubeconfig, read_kubeconfig};
#[doc(inline)]
pub use luthier_core::{Cache, ControlLoop, Ctx, Delta, Next, Options, Sources};
#[doc(inline)]
pub use luthier_env::{Env, error_chain};
#[doc(inline)]
pub use luthier_kube::{
    Admission, ApiError, Controller, Error, ErrorKind, InformerBuilder, Informers, KubeSources,
    Monitoring, ObjectKey, Objects, ObjectsExt, Operator, Parts, ReconcileResult, Recorder,
    SelectExt, Selects, Trigger, VersionedField, WebhookCertificate, Webhooks, Writer,
    annotations_changed, conditions, controller_of, generation_changed, install_crds, key_of,
    labels_changed, replace_crds, shutdown_signal, time,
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
