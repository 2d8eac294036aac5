//! The pace at which sandboxes are created.
//!
//! Sandboxes that begin together share the cores, so the first pod of a burst would start as late
//! as the last. They also cost more: the daemon mounts all their file systems first, and each run
//! of runc reads and copies the whole mount table.

use luthier_env::Env;
use std::{pin::pin, time::Duration};
use tokio::sync::Semaphore;

const SLOTS_PER_CORE: usize = 4;
/// A creation that takes longer probably waits, as for a CNI plugin, and leaves the cores idle.
const MAX_SLOT_TIME: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A limit on the creations that have just begun.
#[derive(Debug)]
pub(crate) struct Pacer(Semaphore);

impl Pacer {
    pub(crate) fn new(cores: usize) -> Self {
        Self(Semaphore::new(cores * SLOTS_PER_CORE))
    }

    /// Runs `work` once a slot is free, in the order of the calls.
    pub(crate) async fn run<T>(&self, env: &Env, work: impl Future<Output = T>) -> T {
        let slot = env.timeout(MAX_WAIT, self.0.acquire()).await;
        let mut work = pin!(work);
        if let Ok(output) = env.timeout(MAX_SLOT_TIME, &mut work).await {
            return output;
        }

        drop(slot);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    /// Returns the milliseconds after which each of `count` creations begins on one core.
    async fn delays(count: usize, duration: Duration) -> Vec<u128> {
        let env = Env::simulated(1);
        let pacer = Pacer::new(1);
        let asked = env.now();
        let create = async || {
            let delay = env.now() - asked;
            env.sleep(duration).await;
            delay.as_millis()
        };
        join_all((0..count).map(|_| pacer.run(&env, create()))).await
    }

    #[tokio::test(start_paused = true)]
    async fn burst_is_created_in_order_as_slots_become_free() {
        let delays = delays(9, Duration::from_millis(100)).await;

        assert_eq!(delays, [0, 0, 0, 0, 100, 100, 100, 100, 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_creations_delay_others_only_within_the_bounds() {
        let delays = delays(200, Duration::from_secs(120)).await;

        assert_eq!(delays[SLOTS_PER_CORE], MAX_SLOT_TIME.as_millis());
        assert_eq!(delays.into_iter().max(), Some(MAX_WAIT.as_millis()));
    }
}
