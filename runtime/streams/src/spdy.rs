//! SPDY/3.1 as Kubernetes uses it: multiplexed byte streams that can be half-closed.
//!
//! # Expected flow
//! Pass received bytes to [`Connection::receive`] and handle the [`Event`]s. Use
//! [`open`](Connection::open), [`reply`](Connection::reply) and [`send`](Connection::send) to
//! write. After each of these calls, write [`take_output`](Connection::take_output) to the socket.
//!
//! # Flow control
//! Kubernetes peers neither respect nor update SPDY's flow control windows, and rely on TCP
//! instead. So this implementation never withholds data. It still sends window updates, for peers
//! that wait for them.

mod connection;
mod dictionary;
mod headers;

#[allow(deprecated)]
pub use crate::compat::{HEADERS_LIMIT, STREAMS_LIMIT};
pub use connection::{Connection, Event, Role, StreamId};
pub use headers::Headers;

/// The maximum size of a header block, both compressed and decompressed.
pub const MAX_HEADER_BLOCK_BYTES: usize = 64 << 10;
/// The maximum number of concurrently open streams. Further streams are refused individually.
pub const MAX_OPEN_STREAMS: usize = 4096;
