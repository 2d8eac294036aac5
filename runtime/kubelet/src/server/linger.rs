//! The end of an upgraded connection.

use futures::{Stream, StreamExt};
use luthier_env::Env;
use std::time::Duration;

/// The silence after which a client that was sent everything is taken to have vanished.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(300);

/// Discards a client's messages until it closes the connection or falls silent.
///
/// A slow client may have megabytes left to read from the sockets on the way, and the kernel would
/// discard them if one of its pings arrived at a closed socket.
pub(super) async fn linger<T>(env: &Env, messages: impl Stream<Item = T>) {
    let mut messages = std::pin::pin!(messages);
    while let Ok(Some(_)) = env.timeout(LINGER_TIMEOUT, messages.next()).await {}
}
