//! A web console for a Kubernetes API.
//!
//! [`Console`] is an HTTP service for the paths under [`PATH`]. It renders pages on the server, and
//! sends every API request with the credentials of the user who is logged in. It implements
//! `tower::Service`, so hyper, axum and the like can mount it:
//!
//! ```
//! use luthier_apiserver::{ApiServer, Identity};
//! use luthier_console::Console;
//! use luthier_env::Env;
//! use luthier_store::MemoryStore;
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let env = Env::real();
//! let api = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env))).build().await?;
//! let console = Console::new(env, api.authenticating_client(None));
//!
//! let link = console.login_link(api.client(Identity::admin())).await?;
//! let response = console.handle(http::Request::get(link).body(String::new())?).await;
//! assert!(response.headers().contains_key("set-cookie"));
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # Guarantees
//! - The console has no permissions. A session presents its user's credentials with each request,
//!   so it ends when they expire or are revoked.
//! - Only `POST` changes the cluster. It needs the session's token, and is rejected if a browser
//!   sends it from another origin.
//! - Text from objects is escaped, and the content security policy allows no inline code.
//! - Without a session, the console sends no request and caches no object.
//!
//! # Bounds
//! | quantity | limit | at the limit |
//! |---|---|---|
//! | a login link | one use, 10 minutes | 401 |
//! | a session | 12 hours, or 1 hour unused | 401, and its streams end |
//! | links, and sessions, of one user | 16 | the least recently used ends |
//! | links, and sessions, in all | 1,024 | 429 |
//! | live pages, logs and shells of a session | 32 | 429 |
//! | a form | 8 MiB and 30 s; 64 KiB before login | 413 or 408 |
//! | an API request | 30 s | 504 |
//! | drain previews in progress | 1 | the others wait |
//!
//! # Caveats
//! Links and sessions are in the memory of one `Console`. The session cookie is `Secure`, so serve
//! the console over HTTPS, and pass on the browser's `Host` header.

mod api;
mod context;
mod discovery;
mod error;
mod login;
mod pages;
mod request;
mod response;
mod service;
mod session;
mod stream;
mod table;
mod terminal;
mod usage;
mod view;
mod yaml;

pub use error::{Error, ErrorKind};
pub use login::{Caller, request_login_link};
pub use response::Body;
pub use service::Console;

/// The path under which a [`Console`] must be mounted.
pub const PATH: &str = "/console";
