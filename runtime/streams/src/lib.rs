//! How exec, attach and port-forward look on the wire: bytes in, events out, and no I/O.
//!
//! Kubernetes speaks two framings here. New clients take a WebSocket on which each message begins with the number of
//! a [`Channel`]; older ones, and port forwarding always, take [`spdy`], many byte streams in one connection. This crate
//! turns bytes into events and back; who uses it owns the sockets.
//!
//! | client | asks for | read with |
//! |---|---|---|
//! | kubectl exec, attach | WebSocket, `v5.channel.k8s.io` | [`Message`] |
//! | older clients in other languages | WebSocket, `v4.channel.k8s.io`, `channel.k8s.io`, their `base64` forms, or no subprotocol | [`Subprotocol`] |
//! | older kubectl exec, attach | `Upgrade: SPDY/3.1`, `X-Stream-Protocol-Version: v4.channel.k8s.io` | [`spdy::Connection`] |
//! | kubectl port-forward | the same with `portforward.k8s.io`, or WebSocket `SPDY/3.1+portforward.k8s.io`, whose binary messages are the bytes of SPDY | [`spdy::Connection`] |
//!
//! ```
//! use luthier_streams::{Channel, Message, Outcome, Protocol};
//!
//! // the server's side of `kubectl exec`: choose, read, write, and say how it ended
//! let protocol = Protocol::choose(["v5.channel.k8s.io", "v4.channel.k8s.io"]).unwrap();
//! assert_eq!(protocol, Protocol::V5);
//! let typed = Message::decode(bytes::Bytes::from_static(b"\0ls\n")).unwrap();
//! assert_eq!(typed, Message::Data(Channel::Stdin, bytes::Bytes::from_static(b"ls\n")));
//! let end = Outcome::Exited(2).to_json();
//! assert_eq!(Outcome::from_json(end.as_bytes()), Outcome::Exited(2));
//! ```
//!
//! # Invariants
//! - No input makes it panic, and memory for one connection is bounded: headers by [`spdy::MAX_HEADER_BLOCK_BYTES`], open streams
//!   by [`spdy::MAX_OPEN_STREAMS`]; data is handed on as it comes and never gathered.
//! - What it wrote, it reads back.

mod channel;
mod compat;
mod outcome;
pub mod spdy;
mod websocket;

pub use channel::{Channel, Message, Protocol, TerminalSize};
#[allow(deprecated)]
pub use compat::{PORT_FORWARD, TUNNEL};
pub use outcome::Outcome;
pub use websocket::Subprotocol;

/// The WebSocket subprotocol that carries the bytes of SPDY in binary messages, for port forwarding (KEP-4006).
pub const PORT_FORWARD_TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The protocol of port forwarding over SPDY, as in `X-Stream-Protocol-Version`.
pub const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";
/// The header that names the protocol spoken inside SPDY.
pub const PROTOCOL_HEADER: &str = "x-stream-protocol-version";

/// The peer broke the protocol; the connection cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A WebSocket message without a channel number, or with one that does not exist.
    #[error("a message for no known channel")]
    Channel,
    /// A message of a `base64` subprotocol whose data does not decode.
    #[error("a message that is not base64")]
    Base64,
    /// A control frame with a length, version or flag that cannot be.
    #[error("malformed SPDY frame: {0}")]
    Frame(&'static str),
    /// Headers that do not decompress, or are too many.
    #[error("malformed SPDY headers: {0}")]
    Headers(&'static str),
}
