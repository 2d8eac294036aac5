//! The wire protocols of Kubernetes exec, attach and port-forward, without I/O.
//!
//! Kubernetes uses two framings. Recent clients use a WebSocket on which each message starts with a
//! [`Channel`] number. Older clients, and all port-forward clients, use [`spdy`], which multiplexes
//! byte streams over one connection. This crate converts between bytes and events; the caller owns
//! the sockets.
//!
//! | client | requests | decode with |
//! |---|---|---|
//! | kubectl exec, attach | WebSocket, `v5.channel.k8s.io` | [`Message`] |
//! | older clients in other languages | WebSocket, `v4.channel.k8s.io`, `channel.k8s.io`, their `base64` forms, or no subprotocol | [`Subprotocol`] |
//! | older kubectl exec, attach | `Upgrade: SPDY/3.1`, `X-Stream-Protocol-Version: v4.channel.k8s.io` | [`spdy::Connection`] |
//! | kubectl port-forward | the same with `portforward.k8s.io`, or WebSocket `SPDY/3.1+portforward.k8s.io`, whose binary messages are the bytes of SPDY | [`spdy::Connection`] |
//!
//! ```
//! use luthier_streams::{Channel, Message, Outcome, Protocol};
//!
//! // The server side of `kubectl exec`: negotiate, decode input and encode the exit status
//! let protocol = Protocol::choose(["v5.channel.k8s.io", "v4.channel.k8s.io"]).unwrap();
//! assert_eq!(protocol, Protocol::V5);
//! let typed = Message::decode(bytes::Bytes::from_static(b"\0ls\n")).unwrap();
//! assert_eq!(typed, Message::Data(Channel::Stdin, bytes::Bytes::from_static(b"ls\n")));
//! let end = Outcome::Exited(2).to_json();
//! assert_eq!(Outcome::from_json(end.as_bytes()), Outcome::Exited(2));
//! ```
//!
//! # Invariants
//! - No input causes a panic, and memory per connection is bounded: headers by
//!   [`spdy::MAX_HEADER_BLOCK_BYTES`] and open streams by [`spdy::MAX_OPEN_STREAMS`]. Data is
//!   passed on as it arrives and never accumulated.
//! - Everything that this crate encodes, it can also decode.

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

/// The WebSocket subprotocol that carries the bytes of SPDY in binary messages, for port forwarding
/// (KEP-4006).
pub const PORT_FORWARD_TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The protocol of port forwarding over SPDY, as in `X-Stream-Protocol-Version`.
pub const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";
/// The header that negotiates the protocol used over SPDY.
pub const PROTOCOL_HEADER: &str = "x-stream-protocol-version";

/// A protocol violation by the peer. The connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A WebSocket message without a channel number, or with one that does not exist.
    #[error("WebSocket message has a missing or unknown channel number")]
    Channel,
    /// A message of a `base64` subprotocol whose data does not decode.
    #[error("WebSocket message is not valid base64")]
    Base64,
    /// A control frame with an invalid length or version.
    #[error("malformed SPDY frame: {0}")]
    Frame(&'static str),
    /// A header block that is too large or cannot be decoded.
    #[error("malformed SPDY headers: {0}")]
    Headers(&'static str),
}

/// The category of an [`Error`](enum@Error): the protocol that the peer violated.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A channel subprotocol of WebSocket.
    WebSocket,
    /// SPDY/3.1.
    Spdy,
}

impl Error {
    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Channel | Self::Base64 => ErrorKind::WebSocket,
            Self::Frame(_) | Self::Headers(_) => ErrorKind::Spdy,
        }
    }

    /// Returns the operation that failed, which is always `decode`.
    pub fn op(&self) -> &'static str {
        "decode"
    }

    /// Returns the unit that could not be decoded, such as `SPDY frame`.
    pub fn subject(&self) -> &str {
        match self {
            Self::Channel | Self::Base64 => "WebSocket message",
            Self::Frame(_) => "SPDY frame",
            Self::Headers(_) => "SPDY headers",
        }
    }
}
