//! The Kubernetes API over any [`Store`](luthier_store::Store), in process or over HTTPS.
//!
//! An [`ApiServer`] answers as Kubernetes 1.36 does: kubectl, helm, client-go and kube-rs know no difference. Whoever is in the
//! same process gets a `kube::Client` that needs no socket, and is held to the same rules as those outside.
//!
//! ```
//! use k8s_openapi::api::core::v1::Namespace;
//! use kube::{Api, api::{ListParams, PostParams}};
//! use luthier_apiserver::{ApiServer, Identity};
//! use luthier_env::Env;
//! use luthier_store::MemoryStore;
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let env = Env::real();
//! let store = Arc::new(MemoryStore::new(&env));
//! let api = ApiServer::builder(env, store).build().await?;
//!
//! let namespaces: Api<Namespace> = Api::all(api.client(Identity::admin()));
//! let mut mine = Namespace::default();
//! mine.metadata.name = Some("mine".into());
//! namespaces.create(&PostParams::default(), &mine).await?;
//! assert!(namespaces.list(&ListParams::default()).await?.iter().any(|n| n.metadata.name == mine.metadata.name));
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # The way of a request
//! [`http`] finds out who asks and for what, [`hooks`] names the stages of a request in their order, [`registry`] has the verbs.
//! An object on its way is a flat [`tree`] over its own text. What kinds there are is data: [`kinds`] and [`schema`].
//! Lists and watches are answered from a [`cache`] that follows the store; a write is answered once that cache has seen it.
//!
//! # Bounds
//! | what | bound | when it is reached |
//! |---|---|---|
//! | a body | 3 MiB | 413 |
//! | a body in YAML, once its aliases are written out | 16 MiB | 400 |
//! | depth of an object | [`tree::MAX_DEPTH`] | 400 |
//! | changes kept of a resource for watches | 8 MiB, and at least 1024 | a watch that lags further ends with 410 |
//! | requests at a time on an HTTP/2 connection | 1000 | the client waits |
//! | a connection on which nothing is asked | 90 s | it is closed |
//! | waiting for the store to reach a revision | 3 s | 504 |
//!
//! # Not here yet
//! Webhooks (admission, conversion, authentication), admission policies and the CEL rules of custom resources can be written down
//! and are not obeyed. Aggregated APIs, audit, and priority and fairness are missing.

pub mod admission;
mod api;
pub mod authentication;
pub mod authorization;
pub mod body;
pub mod cache;
mod client;
mod computed;
mod conversion;
pub mod custom;
mod descriptions;
mod discovery;
pub mod hooks;
pub mod http;
mod identity;
pub mod initial;
pub mod kinds;
pub mod nodes;
pub mod openapi;
pub mod owners;
pub mod patch;
mod preparation;
pub mod registry;
pub mod request;
pub mod schema;
pub mod sealing;
pub mod server;
pub mod status;
pub mod tables;
pub mod tree;
pub mod validation;
pub mod wire;

pub use api::{ApiServer, BuildError, Builder};
pub use computed::Computed;
pub use identity::Identity;
