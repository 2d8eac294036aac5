//! The signals that ask a server or an agent to stop.

use super::failure::{Failure, Result};
use futures::future::select_all;
use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The handlers of SIGINT and SIGTERM. A signal that arrives between two waits is kept.
pub(super) struct Signals(Vec<Signal>);

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self(vec![interrupt, signal(SignalKind::terminate())?]))
    }

    /// Also handles SIGHUP, which the closing of a terminal sends.
    pub(super) fn with_hangup(mut self) -> io::Result<Self> {
        self.0.push(signal(SignalKind::hangup())?);
        Ok(self)
    }

    /// Returns the result of `work`, or drops it and returns `None` at the next signal.
    pub(super) async fn race<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let any = select_all(self.0.iter_mut().map(|it| Box::pin(it.recv())));
        luthier_env::select! {
            result = work => Some(result),
            _ = any => None,
        }
    }

    /// Completes `stop`, unless a further signal arrives.
    pub(super) async fn finish<T>(&mut self, stop: impl Future<Output = T>) -> Result<T> {
        Ok(self.race(stop).await.ok_or(Failure::Interrupted)?)
    }
}
