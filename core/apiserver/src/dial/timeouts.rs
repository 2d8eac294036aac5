//! The time limits of outgoing connections whose response may stream without end.
//!
//! Connecting and the head of the response are always limited. A stream may then be silent for any
//! time, so TCP keepalive detects a peer that has vanished.

use crate::response::{Incoming, erase};
use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use luthier_env::Env;
use socket2::{SockRef, TcpKeepalive};
use std::{io, time::Duration};
use tokio::net::TcpStream;

/// The time to connect to a kubelet. client-go allows 10 s for the TLS handshake alone.
pub(super) const NODE_DIAL_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after which a node's next address is tried too. It allows for one lost SYN.
pub(super) const NEXT_ADDRESS_DELAY: Duration = Duration::from_secs(2);
/// The time for the head of a kubelet's response, and again for the text of an error.
pub(crate) const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the head of a proxied response. Long polls and profiles take minutes.
pub(crate) const PROXY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest pause in the body of a response that is not a stream.
pub(crate) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// As in client-go.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Sets the options of a connection, so that an idle one ends if its peer vanishes.
pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)?;
    stream.set_nodelay(true)
}

/// Ends a body whose sender pauses for [`BODY_IDLE_TIMEOUT`]. The status has been sent by then, so
/// `notice` is appended to show that the body is incomplete.
pub(crate) fn until_idle(env: &Env, body: Incoming, notice: Bytes) -> Incoming {
    let frames = stream::unfold(Some((env.clone(), body, notice)), |state| async move {
        let (env, mut body, notice) = state?;
        let frame = env.timeout(BODY_IDLE_TIMEOUT, body.frame()).await;
        match frame {
            Ok(frame) => Some((frame?, Some((env, body, notice)))),
            Err(_) => Some((Ok(Frame::data(notice)), None)),
        }
    });
    erase(StreamBody::new(frames))
}
