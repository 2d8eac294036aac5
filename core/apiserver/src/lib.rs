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
//! # Wire formats
//! | form | for |
//! |---|---|
//! | JSON | everything |
//! | YAML | everything but watches |
//! | protobuf | built-in kinds, Status and discovery; the metadata of every kind; OpenAPI v2 and v3 |
//! | WebSocket | watches and logs; exec, attach and port-forward are passed to the node |
//!
//! The form of a response is chosen before anything is written, so a 406 leaves no change behind.
//! A watch event is encoded once for all watchers that take the same form; Tables are the
//! exception. A WebSocket may carry its bearer token as a subprotocol. Exec, attach and
//! port-forward need the verb `create`, whatever the HTTP method. A watch of a custom resource ends
//! when its definition is deleted or gets another spec; the client resumes it under the new one.
//!
//! # Proxies
//! The proxy of a pod, service or node passes on method, path, query, status and body unchanged,
//! and rewrites redirects and HTML links that point to the application. A service's proxy reaches
//! only pods of its namespace. Loopback and link-local addresses are refused, except a node's own
//! under [`Builder::with_loopback_endpoints`]. With `https:` the certificate is not verified.
//!
//! # The Service `kubernetes`
//! Every server creates the Service and the ServiceCIDR `kubernetes`. With
//! [`Builder::with_advertise_address`] it is among the Service's endpoints while it lives.
//!
//! # Bounds
//! | what | bound | when it is reached |
//! |---|---|---|
//! | a body, also through a proxy | 3 MiB | 413 |
//! | a body in YAML, once its aliases are written out | 16 MiB | 400 |
//! | depth of an object | [`tree::MAX_DEPTH`] | 400 |
//! | changes kept of a resource for watches | 8 MiB, and at least 1024 | a watch that lags further ends with 410 |
//! | encoded watch events that are shared | the latest 4 MiB | a watch that lags further encodes its own |
//! | age of a paged list | 5 min | 410, with a token that continues at the newest revision |
//! | a WebSocket message to a watch or a log | 64 KiB | the connection is closed |
//! | connecting to an application | 30 s | 503 |
//! | an HTML page through a proxy | 8 MiB | its links are not rewritten |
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
