//! Where control loops meet the Kubernetes API.
//!
//! [`Informers`] keep one shared, indexed copy of each kind a process looks at; [`KubeSources`] makes keys of their changes;
//! [`Recorder`] writes events; [`LeaseElector`] lets one of several masters lead, and [`fenced`] marks the writes of its term,
//! so that an API server of ours refuses those of a term that is over.
//!
//! ```no_run
//! use k8s_openapi::api::{apps::v1::{Deployment, ReplicaSet}, core::v1::ConfigMap};
//! use luthier_core::{ControlLoop, Ctx, Next, Options, Runner, Sources};
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::{Informers, KubeSources, ObjectKey, Objects};
//!
//! /// Says how many ReplicaSets a Deployment has.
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
//! runner.add(Count { deployments: informers.all(), sets: informers.all() }, Options::default());
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! # Invariants
//! - A kind with the same selectors is watched once for each [`Informers`], however many loops read it.
//! - What vanished while a watch was broken is told as deleted once it is back.
//! - A watch runs as long as its [`Informers`], one of its [`Objects`] or a subscription lives.
//! - After any failure an informer reads everything again, by a list if the server's initial events
//!   failed. So it also follows a server whose store was restored from a backup.
//! - An object that cannot be decoded stops no other. The cache keeps its previous version, if it
//!   has one. Lone surrogates and deeply nested `managedFields` are repaired instead.
//!
//! # Bounds
//! | what | bound | then |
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
//! What keeps failing is logged at `warn` and fails a check of
//! [`Env::health`](luthier_env::Env::health): `watch` and `election` fail `/healthz`;
//! `metadata-watch`, `undecodable-object` and `events` are advisory.
//!
//! # Caveats
//! An informer keeps whole objects, of all namespaces unless it is [`Informers::namespaced`]: its
//! user must be allowed to list and watch them there. A loop does not begin before all it reads has
//! been read once, so a kind that the server does not know holds it up, unless it is
//! [`Informers::optional`]. An object that has not been decodable since the informer started is
//! missing from the cache; `kube::core::DeserializeGuard` as the kind lets a loop see it.

mod amount;
mod collection;
mod decoders;
mod error;
mod events;
mod fence;
mod informer;
#[cfg(test)]
mod informer_tests;
mod key;
mod lease;
mod reflector;
mod repair;
mod sink;
mod sources;

pub use amount::Amount;
pub use error::ApiError;
pub use events::Recorder;
pub use fence::{LEADER_HEADER, fenced};
pub use informer::{Informers, Objects};
pub use key::{ObjectKey, controller_of, key_of, owned_by, time, version_of};
pub use lease::LeaseElector;
pub use sources::KubeSources;
