//! Informers, leader election and events for control loops that use the Kubernetes API.
//!
//! [`Informers`] keeps one shared, indexed cache for each watched kind. [`KubeSources`] maps their
//! changes to reconcile keys. [`Recorder`] writes events. [`LeaseElector`] elects a leader, and
//! [`fenced`] tags the leader's writes with its term, so that a Luthier API server rejects writes
//! from a stale leader.
//!
//! ```no_run
//! use k8s_openapi::api::{apps::v1::{Deployment, ReplicaSet}, core::v1::ConfigMap};
//! use luthier_core::{ControlLoop, Ctx, Next, Options, Runner, Sources};
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::{Informers, KubeSources, ObjectKey, Objects};
//!
//! /// Prints the number of ReplicaSets of each Deployment.
//! struct Count { deployments: Objects<Deployment>, sets: Objects<ReplicaSet> }
//!
//! #[async_trait::async_trait]
//! impl ControlLoop for Count {
//!     type Key = ObjectKey;
//!     type Error = kube::Error;
//!     fn name(&self) -> &'static str { "count" }
//!     fn sources(&self, s: &mut Sources<ObjectKey>) {
//!         s.objects(&self.deployments).owned::<Deployment, _>(&self.sets);
//!     }
//!     async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next, kube::Error> {
//!         if let Some(uid) = self.deployments.get(key).and_then(|d| d.metadata.uid.clone()) {
//!             println!("{key}: {}", self.sets.by_index("owner", &uid).len());
//!         }
//!         Ok(Next::Done)
//!     }
//! }
//!
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! let env = Env::real();
//! let informers = Informers::new(env.clone(), kube::Client::try_default().await?);
//! let mut runner = Runner::new(env);
//! let count = Count { deployments: informers.all(), sets: informers.all() };
//! runner.add(count, Options::default());
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! # Invariants
//! - An [`Informers`] runs one watch per kind and set of selectors, however many loops read it.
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
//!
//! # Health checks
//! Persistent failures are logged at `warn` and fail a check of
//! [`Env::health`](luthier_env::Env::health). `watch` and `election` fail `/healthz`;
//! `metadata-watch`, `undecodable-object` and `events` are advisory.
//!
//! # Caveats
//! An informer caches whole objects from all namespaces, unless it is [`Informers::namespaced`],
//! and needs permission to list and watch them there. A loop starts only when all its caches have
//! synced, so a kind that the server does not serve blocks it, unless it is
//! [`Informers::optional`]. An object that has been undecodable since the informer started is
//! missing from the cache; use `kube::core::DeserializeGuard` as the kind to see it.

mod collection;
mod compat;
mod decoders;
mod error;
mod events;
mod fence;
mod informer;
#[cfg(test)]
mod informer_tests;
mod key;
mod lease;
mod quantity;
mod reflector;
mod repair;
mod sink;
mod sources;

#[allow(deprecated)]
pub use compat::Amount;
pub use error::ApiError;
pub use events::Recorder;
pub use fence::{LEADER_HEADER, fenced};
pub use informer::{Informers, Objects};
pub use key::{ObjectKey, controller_of, key_of, owned_by, time, version_of};
pub use lease::LeaseElector;
pub use quantity::ParsedQuantity;
pub use sources::KubeSources;
