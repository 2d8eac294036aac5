//! Deprecated aliases that keep the former names of renamed items compiling.

#![allow(deprecated)]

#[deprecated(since = "0.1.0", note = "renamed to `PORT_FORWARD_TUNNEL_PROTOCOL`")]
#[doc(hidden)]
pub const TUNNEL: &str = crate::PORT_FORWARD_TUNNEL_PROTOCOL;

#[deprecated(since = "0.1.0", note = "renamed to `PORT_FORWARD_PROTOCOL`")]
#[doc(hidden)]
pub const PORT_FORWARD: &str = crate::PORT_FORWARD_PROTOCOL;

#[deprecated(since = "0.1.0", note = "renamed to `MAX_HEADER_BLOCK_BYTES`")]
#[doc(hidden)]
pub const HEADERS_LIMIT: usize = crate::spdy::MAX_HEADER_BLOCK_BYTES;

#[deprecated(since = "0.1.0", note = "renamed to `MAX_OPEN_STREAMS`")]
#[doc(hidden)]
pub const STREAMS_LIMIT: usize = crate::spdy::MAX_OPEN_STREAMS;

#[cfg(test)]
mod tests {
    use crate::{PORT_FORWARD, TUNNEL, spdy};

    #[test]
    fn former_names_still_compile() {
        assert_eq!(TUNNEL, format!("SPDY/3.1+{PORT_FORWARD}"));
        assert_eq!((spdy::HEADERS_LIMIT, spdy::STREAMS_LIMIT), (64 << 10, 4096));
    }
}
