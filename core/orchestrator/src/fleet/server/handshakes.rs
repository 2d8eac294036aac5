//! The bound on connections that are not yet authenticated.

use futures::future::select_all;
use luthier_env::{Env, lock};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::oneshot;

const MAX_HANDSHAKES: usize = 128;
const CREDIT_PER_SUCCESS: Duration = Duration::from_millis(20);
const MAX_CREDIT: Duration = Duration::from_millis(500);

/// The handshakes of one port.
///
/// At the bound the oldest is evicted, so that strangers can neither exhaust file descriptors nor
/// keep others out. Agents that reconnect together must not evict each other, though. So each
/// success earns a credit of time for which the port waits instead.
pub(super) struct Handshakes {
    evictions: VecDeque<oneshot::Sender<()>>,
    credit: Arc<Mutex<Duration>>,
}

pub(super) struct Handshake {
    pub(super) evicted: oneshot::Receiver<()>,
    credit: Arc<Mutex<Duration>>,
}

impl Handshakes {
    pub(super) fn new() -> Self {
        Self {
            evictions: VecDeque::new(),
            credit: Arc::new(Mutex::new(MAX_CREDIT)),
        }
    }

    pub(super) async fn begin(&mut self, env: &Env) -> Handshake {
        self.evictions.retain(|one| !one.is_closed());
        let credit = *lock(&self.credit);
        if self.evictions.len() >= MAX_HANDSHAKES && !credit.is_zero() {
            let start = env.now();
            let ends = select_all(self.evictions.iter_mut().map(|one| Box::pin(one.closed())));
            drop(env.timeout(credit, ends).await);
            self.evictions.retain(|one| !one.is_closed());
            *lock(&self.credit) -= credit.min(env.now() - start);
        }

        let (eviction, evicted) = oneshot::channel();
        self.evictions.push_front(eviction);
        self.evictions.truncate(MAX_HANDSHAKES);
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
