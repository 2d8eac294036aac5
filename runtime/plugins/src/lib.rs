//! What the kubelet's plugins have in common: their registration, and gRPC over Unix sockets.
//!
//! A CSI or DRA driver announces itself with a socket in `plugins_registry`. A [`Watcher`] finds
//! the socket, asks what it is, and passes it to the [`PluginHandler`] of its type. The handler
//! then calls the driver with a [`Client`]. A [`Server`] answers the calls that go the other way.
//! Messages are declared with [`messages!`], so no crate needs a protobuf compiler.
//!
//! ```
//! use luthier_env::{Cancel, Env};
//! use luthier_plugins::{Client, Server, bind, messages};
//! use std::time::Duration;
//!
//! messages! {
//!     Greeting {
//!         1 text: String [string],
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! let env = Env::real();
//! let socket = directory.path().join("echo.sock");
//! let server = Server::new(env.clone())
//!     .with_unary("/example.Echo/Echo", |greeting: Greeting| async { Ok(greeting) });
//! env.spawn("echo", server.serve(bind(&socket)?, Cancel::new())).detach();
//!
//! let request = Greeting { text: "hello".into() };
//! let client = Client::new(env, socket);
//! let response: Greeting = client
//!     .call("/example.Echo/Echo", &request, Duration::from_secs(10))
//!     .await?;
//! assert_eq!(response, request);
//! # Ok(()) }
//! ```
//!
//! # Bounds
//! | what | bound | then |
//! |---|---|---|
//! | a message | 16 MiB | the call fails |
//! | a unary call | the caller's timeout | `DeadlineExceeded` |
//! | a server's connections | 128, with 64 calls each | further ones wait |
//! | a call of the registration protocol | 10 s | it is retried after 0.1 s, doubling up to 2 minutes |
//! | the watched directory | 256 sockets, 4,096 entries, 8 levels | the rest is ignored, with a warning |

mod channel;
mod client;
mod codec;
mod error;
mod instances;
mod messages;
mod registration;
mod server;
mod socket;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod watcher;

#[doc(hidden)]
pub use channel::Channel;
pub use client::{Client, Responses};
pub use error::RpcError;
pub use instances::Instances;
pub use registration::{CSI_PLUGIN, DRA_PLUGIN, HandlerError, Plugin, PluginHandler};
pub use server::Server;
pub use socket::bind;
pub use tonic::Code;
pub use watcher::Watcher;
