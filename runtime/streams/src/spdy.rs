//! SPDY/3.1 as Kubernetes uses it: many byte streams, each half of which ends on its own, in one connection.
//!
//! # Expected flow
//! Feed what arrives to [`Connection::receive`], act on the [`Event`]s, [`open`](Connection::open), [`reply`](Connection::reply) and
//! [`send`](Connection::send), and after each of these write [`take_output`](Connection::take_output) to the socket.
//!
//! # Flow control
//! Peers of Kubernetes neither keep nor raise SPDY's windows and rely on the socket underneath; so nothing is held
//! back here. Window updates are sent all the same, for a peer that waits for them.

mod connection;
mod dictionary;
mod headers;

#[allow(deprecated)]
pub use crate::compat::{HEADERS_LIMIT, STREAMS_LIMIT};
pub use connection::{Connection, Event, Role, StreamId};
pub use headers::Headers;

/// The most bytes that one block of headers may have, packed or not.
pub const MAX_HEADER_BLOCK_BYTES: usize = 64 << 10;
/// The most streams open at a time; more are refused one by one.
pub const MAX_OPEN_STREAMS: usize = 4096;
