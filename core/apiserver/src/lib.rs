//! A Kubernetes API server over any [`Store`](luthier_store::Store), in process or over HTTPS.
//!
//! An [`ApiServer`] implements the API of Kubernetes 1.36 for clients such as kubectl, helm,
//! client-go and kube-rs. `docs/reference/compatibility.md` lists the differences. Code in the same process
//! gets a `kube::Client` that needs no socket, and passes the same authorization, admission and
//! validation as remote clients.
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
//! let all = namespaces.list(&ListParams::default()).await?;
//! assert!(all.iter().any(|n| n.metadata.name == mine.metadata.name));
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # Extending the server
//! | To | Use |
//! |---|---|
//! | add kinds, subresources, authorizers and authenticators | [`extend`] |
//! | configure OIDC, webhooks for access, and audit | [`Access`] |
//! | call a webhook without a socket | [`LocalServices`] |
//! | check or change writes | [`Builder::admit`], [`Builder::mutate`], [`extend::Admission`] |
//! | serve a kind that is not stored | [`extend::Resource::computed`] |
//! | serve other paths on the same port | [`Mount`] |
//! | serve the API inside your own HTTP server | [`ApiService`] |
//! | serve `kubectl top` and autoscalers | [`Builder::with_resource_metrics`] |
//! | reach kubelets in your own way | [`nodes::NodeDialer`] |
//! | sign tokens, encrypt Secrets | [`authentication::Authenticator`], [`encryption::Encryptor`] |
//! | read and write objects | [`ApiServer::client`] |
//!
//! The modules that this page does not list are internal. They are public only so that programs
//! which already use them keep compiling; new code should use the items above.
//!
//! # Layers
//! Each layer imports only those before it. Objects are the flat trees of `luthier_object`.
//!
//! | Module | Job |
//! |---|---|
//! | `request`, `response`, `validation`, `tables` | the types that all layers share |
//! | `offload` | threads for long work, and the CEL budget of a request |
//! | `storage` | keys, encryption, commits, and the cache that serves lists and watches |
//! | `extend` | the traits, and the catalog of resources |
//! | `dial` | connections to webhooks, aggregated APIs, pods and nodes |
//! | `registry` | the verbs, with one pipeline for all writes |
//! | `builtin`, `custom` | each kind's strategy, columns and subresources |
//! | `plugins` | authentication, authorization, admission, audit, fairness, aggregation |
//! | `http` | filters, routing, encodings, discovery |
//! | `api` | the builder |
//!
//! # Wire formats
//! | Format | Used for |
//! |---|---|
//! | JSON | everything |
//! | YAML | everything but watches |
//! | protobuf | built-in kinds, Status and discovery; the metadata of every kind; OpenAPI v2 and v3 |
//! | WebSocket | watches and logs; exec, attach and port-forward are passed to the node |
//!
//! Objects and lists over 128 KiB are sent in gzip if the client accepts it.
//!
//! The format of a response is chosen before anything is written, so a 406 leaves no change behind.
//! A watch event is encoded once for all watchers that use the same format, except for Tables. A
//! WebSocket may carry its bearer token as a subprotocol. Exec, attach and port-forward need the
//! verb `create`, whatever the HTTP method. A watch of a custom resource ends when its definition
//! is deleted or its spec changes; the client resumes it under the new one.
//!
//! # Subresources
//! Each subresource has a field mask and a validation of its own, and passes admission. An update
//! through one changes only its part of the object. A request that admission rejects changes
//! nothing. A path that would be authorized in one scope and served in another gets 404.
//!
//! # Proxies
//! The proxy of a pod, service or node passes on method, path, query, status and body unchanged,
//! and rewrites redirects and HTML links that point to the application. A service's proxy reaches
//! only pods of its namespace. Loopback and link-local addresses are rejected, except a node's own
//! under [`Builder::with_loopback_endpoints`]. With `https:` the certificate is not verified.
//!
//! # Tunnels
//! A node may open a [tunnel](luthier_tunnel) on the API's port. The server then reaches its pods,
//! and with [`nodes::TlsDialer`] its kubelet, through that. A pod's node is the one in its spec,
//! whatever its address. A tunnel needs the node's own credentials and its right to patch
//! `nodes/status`, which are checked every 10 s. It ends with its Node, or with the node's next one.
//!
//! Without a tunnel the server connects directly, until one opens. If the last one came through NAT,
//! a failed call waits 5 s for the next, and the node's own addresses are dialed directly only where
//! a certificate is verified: on the server's network they may be another machine's.
//!
//! # The Service `kubernetes`
//! Every server creates the Service and the ServiceCIDR `kubernetes`. With
//! [`Builder::with_advertise_address`], a running server is among the Service's endpoints.
//!
//! # Bounds
//! `docs/reference/limits.md` has the whole list. Objects are stored as canonical JSON that serde_json,
//! k8s-openapi and Go can decode.
//!
//! | Subject | Limit | At the limit |
//! |---|---|---|
//! | a body, also through a proxy; a stored object | 3 MiB | 413 |
//! | JSON values in an object or a patch | 250,000 | 413 |
//! | depth of a body; of a stored object | [`luthier_object::tree::MAX_DEPTH`]; 120 | 400 |
//! | YAML aliases | 3 MiB, and 99% of the nodes | 400 |
//! | copies of a JSON patch | 3 MiB | 422 |
//! | a request that is not long-running | 60 s, or its `timeout` | 504; 408 if its body stalls |
//! | requests in flight | 600 seats, by priority level; 48 MiB of bodies for each user | a queue, then 429 |
//! | the changes of a resource kept for watches | 64 MiB for 1 min, 8 MiB for 5 min | a watch that lags further ends with 410 |
//! | encoded watch events that are shared | the latest 4 MiB | a watch that lags further encodes its own |
//! | age of a paged list | 5 min | 410, with a token that continues at the newest revision |
//! | a WebSocket message to a watch or a log | 64 KiB | the connection is closed |
//! | connecting to an application | 30 s | 503 |
//! | an HTML page through a proxy | 8 MiB | its links are not rewritten |
//! | requests at a time on an HTTP/2 connection | 1000 | the client waits |
//! | tunnels | one for each Node, 16,384 in all | 503 |
//! | an idle connection | 90 s | it is closed |
//! | reading resource metrics | 64 kubelets at a time, 4 MiB each; a request waits 3 s | the node is left out |
//! | an admission webhook | its `timeoutSeconds`; a response of 8 MiB | its failure policy |
//! | a conversion webhook | 30 s; a response of 8 times the request and 3 MiB | 500 |
//! | the cost of CEL | 1 million an expression, 10 million an object or a policy | 422, or the failure policy |
//! | all CEL of a request, with compilation | 50 million | 422 |
//! | threads for long work | half of the cores for each user | a queue, then 429 |
//! | a discovery or OpenAPI document of an aggregated API | 5 s, 16 MiB | it is left out |
//! | an aggregated server's request to its cluster | 10 s | 500 |
//! | each cache of tokens, certificates and reviews | 16 MiB | the oldest are verified again |
//! | decoded bodies of recent pods with `generateName` | 32, each 16 KiB as sent and 96 KiB decoded | the body is decoded again |
//! | audit events not yet written | 32 MiB | events are dropped, and a health check fails |
//! | one call of an admission hook | 10 s | 500 |
//! | waiting for the store to reach a revision | 3 s | 504 |

mod api;
mod builtin;
mod compat;
#[doc(hidden)]
pub mod custom;
mod descriptions;
mod dial;
mod error;
pub mod extend;
#[doc(hidden)]
pub mod http;
mod key_order;
mod loopback;
mod offload;
mod plugins;
#[doc(hidden)]
pub mod registry;
#[doc(hidden)]
pub mod request;
mod response;
mod revocation;
mod storage;
#[doc(hidden)]
pub mod tables;
pub mod terms;
#[doc(hidden)]
pub mod validation;

pub use api::{Access, ApiServer, AuditLog, AuthenticatingProxy, Builder, Oidc, ReviewWebhook};
#[allow(deprecated)]
#[doc(hidden)]
pub use compat::{
    admission, authorization, body, cache, hooks, initial, kinds, managed_fields, openapi, owners,
    patch, schema, sealing, server, status, tree, wire,
};
pub use dial::{LocalServices, nodes};
pub use error::{BuildError, BuildErrorKind};
#[doc(inline)]
pub use http::{ApiService, ClientAddress, Mount};
pub use luthier_outbound::Proxies;
#[doc(hidden)]
pub use plugins::admission::node_may_label;
pub use plugins::{
    admission::{AdmissionHook, AdmissionRequest, Denial},
    authentication,
    computed::Computed,
};
#[doc(inline)]
pub use request::{Identity, Operation};
pub use storage::{encryption, timelines};
