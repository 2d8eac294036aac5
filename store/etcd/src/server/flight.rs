//! Messages on their way: how many bytes may wait for clients to read them, or to send their rest.

use crate::status::TOO_MANY_REQUESTS;
use bytes::Bytes;
use luthier_env::Env;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Small ones are not counted, so that they pass when others have taken all room.
pub(super) const SMALL: usize = 64 << 10;
/// A reply of so many bytes takes a millisecond or more to make.
const LARGE: usize = 1 << 20;
/// The unit of the account, so that it fits its type.
const UNIT: usize = 1 << 10;

/// The account of all large messages in one direction.
#[derive(Clone, Debug)]
pub(crate) struct Flight {
    free: Arc<Semaphore>,
    bytes: usize,
}

/// A reply's part of the account, given back when the last byte of it has left.
#[derive(Clone, Debug, Default)]
pub(crate) struct Held(Option<Arc<OwnedSemaphorePermit>>);

impl Flight {
    pub(crate) fn new(bytes: usize) -> Self {
        let free = Arc::new(Semaphore::new((bytes / UNIT).min(Semaphore::MAX_PERMITS)));
        Self { free, bytes }
    }

    /// Room for a reply of `bytes`.
    ///
    /// # Errors
    /// `ResourceExhausted`: others must be read first.
    pub(crate) fn hold(&self, bytes: usize) -> Result<Held, Status> {
        if bytes < SMALL {
            return Ok(Held(None));
        }
        let units = u32::try_from(bytes / UNIT).unwrap_or(u32::MAX);
        let permit = self.free.clone().try_acquire_many_owned(units);
        permit
            .map(|p| Held(Some(Arc::new(p))))
            .map_err(|_| TOO_MANY_REQUESTS.into())
    }

    /// [`hold`](Self::hold) for a reply that cannot be asked for in parts: if it is larger than the account, it takes all of that.
    pub(crate) fn hold_up_to_all(&self, bytes: usize) -> Result<Held, Status> {
        self.hold(bytes.min(self.bytes))
    }
}

/// A reply that keeps its part of the account.
struct Counted(
    Vec<u8>,
    #[expect(dead_code, reason = "dropped with the reply")] Held,
);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Held {
    /// Whether the reply is large enough to be counted.
    pub(crate) fn counts(&self) -> bool {
        self.0.is_some()
    }

    /// Does `work` on the reply. If that is large, on a thread for blocking work: the runtime has other clients, and the heartbeats of raft.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        env: &Env,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if self
            .0
            .as_ref()
            .is_none_or(|p| p.num_permits() * UNIT < LARGE)
        {
            return Ok(work());
        }
        let held = self.clone(); // the work goes on if its caller leaves
        let done = Box::pin(env.blocking(move || (work(), held))).await;
        done.map(|(done, _)| done)
            .map_err(|e| Status::internal(e.to_string()))
    }

    /// Gives the part back when the last byte of `reply` is gone, wherever the transport keeps it meanwhile.
    pub(crate) fn until_sent(self, reply: Vec<u8>) -> Bytes {
        match self.counts() {
            true => Bytes::from_owner(Counted(reply, self)),
            false => reply.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_large_reply_is_made_on_another_thread() {
        let thread = || std::thread::current().id();
        for (bytes, here) in [(0, true), (LARGE - 1, true), (LARGE, false)] {
            let held = Flight::new(LARGE).hold(bytes).unwrap();
            assert_eq!(
                held.work(&Env::real(), thread).await.unwrap() == thread(),
                here
            );
        }
    }
}
