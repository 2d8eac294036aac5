//! The bound on connections that are not yet authenticated.

use futures::future::select_all;
use luthier_env::{Env, lock};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::oneshot;

/// The handshakes from which the port waits, as long as it has credit.
const BUSY_HANDSHAKES: usize = 128;
const MAX_HANDSHAKES: usize = 4096;
const DESCRIPTORS_PER_HANDSHAKE: usize = 8;
const CREDIT_PER_SUCCESS: Duration = Duration::from_millis(20);
const MAX_CREDIT: Duration = Duration::from_millis(500);

/// The handshakes of one port.
///
/// At the bound the oldest is evicted, so that strangers can neither exhaust file descriptors nor
/// keep others out. Agents that reconnect together must not evict each other, though. So each
/// success earns a credit of time for which the port waits instead. If they are so slow that the
/// credit runs out, they get a share of the descriptors, or none would ever earn it back.
pub(super) struct Handshakes {
    limit: usize,
    evictions: VecDeque<oneshot::Sender<()>>,
    credit: Arc<Mutex<Duration>>,
}

pub(super) struct Handshake {
    pub(super) evicted: oneshot::Receiver<()>,
    credit: Arc<Mutex<Duration>>,
}

impl Handshakes {
    pub(super) fn new(descriptors: Option<usize>) -> Self {
        let share = descriptors.unwrap_or(0) / DESCRIPTORS_PER_HANDSHAKE;
        Self {
            limit: share.clamp(BUSY_HANDSHAKES, MAX_HANDSHAKES),
            evictions: VecDeque::new(),
            credit: Arc::new(Mutex::new(MAX_CREDIT)),
        }
    }

    pub(super) async fn begin(&mut self, env: &Env) -> Handshake {
        self.evictions.retain(|one| !one.is_closed());
        let credit = *lock(&self.credit);
        if self.evictions.len() >= BUSY_HANDSHAKES && !credit.is_zero() {
            let start = env.now();
            let ends = select_all(self.evictions.iter_mut().map(|one| Box::pin(one.closed())));
            drop(env.timeout(credit, ends).await);
            self.evictions.retain(|one| !one.is_closed());
            *lock(&self.credit) -= credit.min(env.now() - start);
        }

        let (eviction, evicted) = oneshot::channel();
        self.evictions.push_front(eviction);
        self.evictions.truncate(self.limit);
        Handshake {
            evicted,
            credit: self.credit.clone(),
        }
    }
}

impl Handshake {
    pub(super) fn succeeded(self) {
        let mut credit = lock(&self.credit);
        *credit = MAX_CREDIT.min(*credit + CREDIT_PER_SUCCESS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_are_evicted_only_beyond_their_share_of_the_descriptors() {
        let env = Env::simulated(1);
        for (descriptors, kept) in [(None, 128), (Some(1024), 128), (Some(2000), 250)] {
            let mut handshakes = Handshakes::new(descriptors);
            let mut open = vec![];
            for _ in 0..300 {
                open.push(handshakes.begin(&env).await);
            }
            open.retain_mut(|one| (&mut one.evicted).now_or_never().is_none());
            assert_eq!(open.len(), kept);
        }
    }
}
