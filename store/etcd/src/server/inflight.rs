//! Memory budgets for unread responses and partially received requests.

use crate::status::TOO_MANY_REQUESTS;
use bytes::Bytes;
use luthier_env::Env;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Smaller messages are not counted, so they still pass when the budget is exhausted.
pub(super) const SMALL_MESSAGE_BYTES: usize = 64 << 10;
/// Responses of this size take a millisecond or more to build, so they use a blocking thread.
const LARGE_RESPONSE_BYTES: usize = 1 << 20;
/// Bytes per semaphore permit, so that a reservation fits a `u32`.
const PERMIT_BYTES: usize = 1 << 10;

/// A byte budget shared by all large messages in one direction.
#[derive(Clone, Debug)]
pub(crate) struct InflightBudget {
    free: Arc<Semaphore>,
    bytes: usize,
}

/// A message's share of a budget, released on drop.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservation(Option<Arc<OwnedSemaphorePermit>>);

impl InflightBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let free = Arc::new(Semaphore::new(
            (bytes / PERMIT_BYTES).min(Semaphore::MAX_PERMITS),
        ));
        Self { free, bytes }
    }

    /// Reserves `bytes` of the budget.
    ///
    /// # Errors
    /// `ResourceExhausted` if too little of the budget is free.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        if bytes < SMALL_MESSAGE_BYTES {
            return Ok(Reservation(None));
        }
        let units = u32::try_from(bytes / PERMIT_BYTES).unwrap_or(u32::MAX);
        let permit = self.free.clone().try_acquire_many_owned(units);
        permit
            .map(|p| Reservation(Some(Arc::new(p))))
            .map_err(|_| TOO_MANY_REQUESTS.into())
    }

    /// Reserves `bytes`, capped at the whole budget, for a response that cannot be paginated.
    pub(crate) fn reserve_capped(&self, bytes: usize) -> Result<Reservation, Status> {
        self.reserve(bytes.min(self.bytes))
    }
}

/// An encoded response that owns its reservation.
struct ReservedResponse(
    Vec<u8>,
    #[expect(dead_code, reason = "dropped with the reply")] Reservation,
);

impl AsRef<[u8]> for ReservedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Reservation {
    /// Returns whether the message is large enough to be counted.
    pub(crate) fn is_counted(&self) -> bool {
        self.0.is_some()
    }

    /// Runs `work` on the response. A large one uses a blocking thread, so that it does not stall
    /// other clients and Raft heartbeats.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        env: &Env,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if self
            .0
            .as_ref()
            .is_none_or(|p| p.num_permits() * PERMIT_BYTES < LARGE_RESPONSE_BYTES)
        {
            return Ok(work());
        }
        let reservation = self.clone(); // The work continues if the caller is dropped.
        let done = Box::pin(env.blocking(move || (work(), reservation))).await;
        done.map(|(done, _)| done)
            .map_err(|e| Status::internal(e.to_string()))
    }

    /// Ties the reservation to `reply`, so that it is released when the transport drops the last
    /// byte.
    pub(crate) fn until_sent(self, reply: Vec<u8>) -> Bytes {
        if self.is_counted() {
            Bytes::from_owner(ReservedResponse(reply, self))
        } else {
            reply.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_large_responses_are_built_on_a_blocking_thread() {
        let thread = || std::thread::current().id();
        for (bytes, is_same_thread) in [
            (0, true),
            (LARGE_RESPONSE_BYTES - 1, true),
            (LARGE_RESPONSE_BYTES, false),
        ] {
            let reservation = InflightBudget::new(LARGE_RESPONSE_BYTES)
                .reserve(bytes)
                .unwrap();
            assert_eq!(
                reservation.work(&Env::real(), thread).await.unwrap() == thread(),
                is_same_thread
            );
        }
    }
}
