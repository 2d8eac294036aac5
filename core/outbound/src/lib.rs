//! Proxies and redirects for outgoing HTTP requests, by the rules of Go's `net/http`.
//!
//! The API server, the scheduler and the runtimes share these parts:
//!
//! - [`Proxies`] chooses a [`Proxy`] for a URL, as `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` say.
//! - [`Proxy::connect`] opens a connection through it. [`Connector`] does both for hyper's client.
//! - [`Http1`] sends requests over such a connection, or over any other stream.
//! - [`Redirects`] decides where a request goes next, and what it still carries.
//!
//! ```
//! use luthier_outbound::Proxies;
//!
//! let proxies = Proxies::from_variables(|name| match name {
//!     "HTTPS_PROXY" => Some("proxy.test:3128".into()),
//!     "NO_PROXY" => Some(".corp.test,10.0.0.0/8".into()),
//!     _ => None,
//! });
//! assert!(proxies.select(&"https://issuer.test/keys".parse()?)?.is_some());
//! assert!(proxies.select(&"https://hook.corp.test/".parse()?)?.is_none());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Bounds
//! A request is sent to at most 10 URLs. The head of a proxy's response to `CONNECT` has at most
//! 16 KiB. The caller bounds the time.

mod connector;
mod error;
mod http1;
mod proxies;
mod proxy;
mod redirect;
mod stream;

pub use connector::Connector;
pub use error::Error;
pub use http1::Http1;
pub use proxies::Proxies;
pub use proxy::Proxy;
pub use redirect::{Redirects, resolve_location};
pub use stream::Stream;
