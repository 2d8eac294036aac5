//! Connections from an API server to a node, over one connection that the node has opened.
//!
//! The node asks for an upgrade with [`handshake::request`]. The connection then carries HTTP/2 with
//! the roles reversed: the API server's [`Tunnel`] sends a `CONNECT` request (RFC 9113, section 8.5)
//! for each [`Destination`], and [`serve`] on the node joins it to a local connection.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_tunnel::{Destination, Duplex, Tunnel, serve};
//! use tokio::io::{AsyncReadExt, duplex, join, sink};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let env = Env::real();
//! let (at_server, at_node) = duplex(1024);
//! let node = serve(env.clone(), Box::new(at_node), |_: Destination| {
//!     let greeter: Box<dyn Duplex> = Box::new(join(&b"hello"[..], sink()));
//!     Box::pin(async { Ok(greeter) })
//! });
//! let _node = env.spawn("node", node);
//!
//! let (tunnel, work) = Tunnel::start(&env, Box::new(at_server)).await?;
//! let _work = env.spawn("tunnel", work);
//! let mut text = String::new();
//! tunnel.dial(&Destination::Kubelet).await?.read_to_string(&mut text).await?;
//! assert_eq!(text, "hello");
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - A stream that is not read delays no other.
//! - Each direction of a stream closes by itself. The end of the tunnel is an error, not an end of
//!   file.
//!
//! # Assumptions
//! The caller encrypts and authenticates the connection, and decides which destinations are allowed.
//!
//! # Bounds
//! | Subject | Limit | At the limit |
//! |---|---|---|
//! | streams of a tunnel | 4,096 | [`DialError::Full`] |
//! | unread bytes of a stream, in each direction | 256 KiB | the sender waits |
//! | silence of the server, which the node pings every 5 s | 10 to 15 s | the tunnel ends |
//! | silence of the node | 15 to 20 s | the tunnel ends |

mod destination;
mod dial;
pub mod handshake;
mod liveness;
mod node;
#[doc(hidden)]
pub mod splice;
mod stream;
#[cfg(test)]
mod tests;

pub use destination::{Destination, DialError};
pub use dial::Tunnel;
pub use node::serve;
pub use stream::Duplex;
