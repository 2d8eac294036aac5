//! A kit for operators: informers, controllers, finalizers, conditions, election and endpoints.
//!
//! | task | item |
//! |---|---|
//! | run loops, with their definitions, election and endpoints | [`Operator`] |
//! | make a loop from a function | [`Controller`] |
//! | cache objects, by namespace, selector and index | [`Informers`], [`InformerBuilder`] |
//! | do both for a kind that is known only at run time | [`Informers::dynamic`] |
//! | cache only a part of each object | [`Informers::without_fields`] |
//! | keep idle objects as JSON | [`Informers::with_packing`] |
//! | match label selectors, in both directions | [`SelectExt`] |
//! | select the changes that wake a loop | [`ObjectsExt::when`], [`KubeSources`] |
//! | apply owned objects and statuses, keep a finalizer | [`Writer`] |
//! | reconcile after an event outside the cluster | [`Trigger`] |
//! | serve admission webhooks | [`Webhooks`], [`WebhookCertificate`] |
//! | report | [`conditions`], [`Recorder`], [`Monitoring`] |
//! | install CustomResourceDefinitions | [`install_crds`], [`replace_crds`] |
//! | elect a leader and reject the writes of a stale one | [`LeaseElector`], [`fenced`] |
//!
//! All of it works with any Kubernetes API server. Only fencing needs Luthier's.
//!
//! ```no_run
//! use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
//! use luthier_core::Next;
//! use luthier_env::Env;
//! use luthier_kube::{Controller, ObjectKey, Operator, Parts, ReconcileResult, Writer};
//! use std::sync::Arc;
//!
//! /// Keeps the generation of each Deployment in a ConfigMap of the same name.
//! fn generations(parts: &Parts) -> Controller<Deployment> {
//!     Controller::new("generations", parts, &parts.informers.all(), publish)
//!         .owns(&parts.informers.all::<ConfigMap>())
//! }
//!
//! async fn publish(deployment: Arc<Deployment>, writer: Writer) -> ReconcileResult {
//!     let generation = deployment.metadata.generation.unwrap_or(0).to_string();
//!     let map = serde_json::json!({ "data": { "generation": generation } });
//!     writer.apply_owned::<ConfigMap>(&*deployment, map).await?;
//!     Ok(Next::Done)
//! }
//!
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! Operator::new(Env::real(), kube::Client::try_default().await?)
//!     .with_loop(generations)
//!     .with_election(ObjectKey::new("default", "generations"), "replica-1")
//!     .listen(([0, 0, 0, 0], 8080))
//!     .run_until(luthier_kube::shutdown_signal())
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! # Invariants
//! - An [`Informers`] runs one watch per Rust type and set of selectors, however many loops read
//!   it. A cache with indexes or omitted fields of its own has its own watch.
//! - Objects deleted while a watch was down are delivered as deletions when it recovers.
//! - A watch runs until its [`Informers`], all its [`Objects`] and all subscriptions are dropped.
//! - After a failure an informer rereads all objects, with a list if the streamed initial events
//!   failed. It therefore also follows a server whose store was restored from a backup.
//! - An undecodable object does not affect other objects. The cache keeps its previous version, if
//!   any. Lone surrogates and deeply nested `managedFields` are repaired instead.
//!
//! # Bounds
//! | quantity | bound | at the bound |
//! |---|---|---|
//! | silence before or during initial events | 15 s | a list |
//! | silence of a watch | 75 s | a new watch, which the server must end within 60 s |
//! | one page of a list | 75 s | a failure |
//! | one event | 64 MiB | a failure |
//! | back-off after failures | 16 s | |
//! | one write of an event | 15 s | the event is dropped |
//! | one attempt to take a Lease | two thirds of its term | a failure |
//! | conflicts while changing a finalizer, or applying a child or a status | 5 | the reconcile fails |
//! | a controller's wait for its own writes | 5 s | the object is requeued |
//! | the list that confirms such a write | 30 s | the reconcile fails |
//! | undelivered keys of a [`Trigger`] | 10,000 | all objects are reconciled |
//! | connections to the webhooks | 512, idle for 120 s | further ones wait |
//! | one request to a webhook | 7 MiB | 413 |
//! | installing one CustomResourceDefinition | 60 s | an error |
//! | connections to the monitoring port | 16, for 10 s each | further ones wait |
//!
//! # Health checks
//! Persistent failures are logged at `warn` and fail a check of
//! [`Env::health`](luthier_env::Env::health). `watch`, `election` and `unknown-index` fail
//! `/healthz`; `metadata-watch`, `undecodable-object`, `events`, `own-writes` and
//! `webhook-certificate` are advisory.
//!
//! # Caveats
//! An informer caches whole objects from all namespaces, unless it is given some by
//! [`Informers::of`], and needs permission to list and watch them there. A loop starts only when
//! all its caches have synced, so a kind that the server does not serve blocks it, unless it is
//! [`Informers::optional`]. An object that has been undecodable since the informer started is
//! missing from the cache; use `kube::core::DeserializeGuard` as the kind to see it.

mod client_metrics;
mod collection;
mod compat;
pub mod conditions;
mod controller;
mod crds;
#[cfg(not(test))]
mod decoders;
mod discovery;
mod error;
mod events;
mod fence;
mod finalizer;
mod indexes;
mod informer;
mod informer_builder;
#[cfg(test)]
mod informer_tests;
mod key;
mod kind;
mod lease;
mod location;
mod monitoring;
mod omit;
mod operator;
mod own_writes;
mod packing;
mod pod_group;
mod predicates;
mod quantity;
mod reflector;
mod repair;
mod requests;
#[doc(hidden)]
pub mod rules;
mod select;
#[cfg(test)]
mod selector_tests;
mod selectors;
mod shards;
mod shutdown;
mod sink;
mod sources;
mod sweep;
mod target;
mod trigger;
mod trim;
mod trimmed_pod;
mod versions;
mod watch;
mod webhooks;
mod writer;

pub use client_metrics::measured;
#[allow(deprecated)]
pub use compat::Amount;
pub use controller::{Controller, ReconcileResult};
pub use crds::{install_crds, replace_crds};
pub use error::{ApiError, Error, ErrorKind};
pub use events::Recorder;
pub use fence::{LEADER_HEADER, fenced};
#[doc(hidden)]
pub use indexes::indexed;
pub use informer::{Informers, Objects};
pub use informer_builder::InformerBuilder;
pub use key::{ObjectKey, controller_of, key_of, owned_by, time, version_of};
pub use lease::LeaseElector;
pub use monitoring::{Monitoring, MonitoringServer};
pub use operator::{Operator, Parts};
pub use pod_group::PodGroup;
pub use predicates::{ObjectsExt, annotations_changed, generation_changed, labels_changed};
pub use quantity::ParsedQuantity;
pub use select::SelectExt;
pub use selectors::Selects;
pub use shutdown::shutdown_signal;
pub use sources::KubeSources;
pub use trigger::Trigger;
#[doc(hidden)]
pub use trimmed_pod::{
    TrimmedContainer, TrimmedContainerStatus, TrimmedPod, TrimmedPodSpec, TrimmedPodStatus,
    TrimmedVolume,
};
pub use versions::VersionedField;
pub use webhooks::{Admission, WebhookCertificate, Webhooks};
pub use writer::Writer;
