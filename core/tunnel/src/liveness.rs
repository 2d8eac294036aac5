//! The detection of a peer that has vanished without closing the connection.
//!
//! Any input counts as a sign of life. On a slow link, a pong may wait long behind other frames.

use crate::stream::Duplex;
use h2::{Ping, PingPong};
use luthier_env::Env;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio_util::io::InspectReader;

/// Also short enough to keep a NAT's mapping.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// A record of whether a connection has had input.
pub(crate) struct Liveness(Arc<AtomicBool>);

impl Liveness {
    /// Returns the record, and the connection that keeps it.
    pub(crate) fn of(connection: Box<dyn Duplex>) -> (Self, Box<dyn Duplex>) {
        let has_input = Arc::new(AtomicBool::new(false));
        let liveness = Self(has_input.clone());
        let record = move |_: &[u8]| has_input.store(true, Relaxed);
        (liveness, Box::new(InspectReader::new(connection, record)))
    }

    /// Waits for `limit` ping intervals in a row without input. Intervals are counted, so that a
    /// pause of this process is not blamed on the peer.
    pub(crate) async fn silence(&self, env: &Env, limit: u32) -> io::Error {
        let mut silent = 0;
        while silent < limit {
            env.sleep(PING_INTERVAL).await;
            let had_input = self.0.swap(false, Relaxed);
            silent = if had_input { 0 } else { silent + 1 };
        }
        let cause = format!("the peer sent nothing for {:?}", limit * PING_INTERVAL);
        io::Error::new(io::ErrorKind::TimedOut, cause)
    }
}

/// Pings the peer for as long as it is polled. A failure is left to the connection to report.
pub(crate) async fn ping(env: &Env, pings: Option<PingPong>) -> io::Error {
    if let Some(mut pings) = pings {
        env.sleep(PING_INTERVAL).await;
        while pings.ping(Ping::opaque()).await.is_ok() {
            env.sleep(PING_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Returns the cause for a connection that has ended with `result`.
pub(crate) fn ended(result: Result<(), h2::Error>) -> io::Error {
    match result {
        Ok(()) => io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the tunnel"),
        Err(error) => io::Error::other(error),
    }
}
