//! Ends the connection of another node, with its stream, once that node has lost its access.
//!
//! Only the API server knows of a revocation, so the connection's last request is reviewed again.

use super::MAX_BUFFER_BYTES;
use http::{Request, request::Parts};
use luthier_env::{Env, lock};
use luthier_tunnel::splice::{DELIVERY_TIMEOUT, EXEC_DELIVERY_TIMEOUT, splice};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, duplex};

const REVIEW_PERIOD: Duration = Duration::from_secs(5);

/// The last request that was authorized on a connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Granted(Arc<Mutex<Option<Parts>>>);

impl Granted {
    pub(super) fn set(&self, request: &Parts) {
        // Without the extensions, which would keep an upgraded connection open.
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = request.method.clone();
        head.uri = request.uri.clone();
        *lock(&self.0) = Some(head);
    }

    pub(super) fn get(&self) -> Option<Parts> {
        lock(&self.0).clone()
    }

    /// Returns the time that the request gets to read the rest from a client that has left.
    fn delivery_timeout(&self) -> Duration {
        match self.get() {
            Some(head) if head.uri.path().starts_with("/exec/") => EXEC_DELIVERY_TIMEOUT,
            _ => DELIVERY_TIMEOUT,
        }
    }
}

/// Relays `stream` to `serve` while `is_allowed`. After an upgrade, a stream outlives `serve`, so
/// only a relay can still close it.
pub(super) async fn relay<S: Future<Output = ()>, A: Future<Output = bool>>(
    env: &Env,
    stream: impl AsyncRead + AsyncWrite,
    granted: &Granted,
    serve: impl FnOnce(DuplexStream) -> S,
    is_allowed: impl Fn() -> A,
) {
    let (near, far) = duplex(MAX_BUFFER_BYTES);
    let copy = splice(env, stream, near, || granted.delivery_timeout());
    let served = futures::future::join(copy, serve(far));

    let denied = async {
        while is_allowed().await {
            env.sleep(REVIEW_PERIOD).await;
        }
    };
    luthier_env::select! {
        () = denied => tracing::info!("closed the connection of a node that has lost its access"),
        _ = served => {},
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test(start_paused = true)]
    async fn upgraded_stream_is_closed_at_the_first_review_that_fails() {
        let env = Env::simulated(1);
        let start = env.now();
        let (mut client, accepted) = duplex(64);
        client.write_all(b"input").await.unwrap();

        let mut upgraded = None;
        let serve = |stream| {
            upgraded = Some(stream);
            ready(())
        };
        let is_allowed = || ready(env.now() - start < Duration::from_secs(12));
        relay(&env, accepted, &Granted::default(), serve, is_allowed).await;

        assert_eq!((env.now() - start).as_secs(), 15);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        let mut received = String::new();
        upgraded
            .unwrap()
            .read_to_string(&mut received)
            .await
            .unwrap();
        assert_eq!(received, "input");
    }
}
