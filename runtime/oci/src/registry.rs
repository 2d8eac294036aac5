//! A client for the pull side of the OCI distribution specification.
//!
//! It is written on hyper because oci-client's cannot be constructed without a process-wide rustls
//! provider and system CA certificates (it panics), reads manifests, tokens and error bodies
//! without a limit, and has neither client certificates nor identity tokens.

mod auth;
mod blob;
mod config;
mod file;
mod manifests;
mod retry;
mod session;
mod tls;
mod transport;
mod url;

pub(crate) use blob::Blob;
pub use config::Registries;
pub(crate) use manifests::Manifests;
pub(crate) use retry::Holds;
pub(crate) use session::{Scope, Session};
