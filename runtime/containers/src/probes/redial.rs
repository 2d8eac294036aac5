//! Repeats a connection attempt that gets no answer.
//!
//! The kernel sends a dropped SYN again only after a second or more, so one attempt alone notices
//! late that a server accepts connections. An attempt without an answer costs the server nothing.

use luthier_env::Env;
use std::{pin::pin, time::Duration};

const REDIAL_PERIOD: Duration = Duration::from_millis(250);

/// Returns the result of the attempt `first`, or an earlier success of a further one. The first is
/// never abandoned, because the peer may only be far away.
pub(super) async fn race<T, E, F: Future<Output = Result<T, E>>>(
    env: &Env,
    first: impl Future<Output = Result<T, E>>,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    let further = pin!(async {
        let mut next = env.now() + REDIAL_PERIOD;
        loop {
            env.sleep_until(next).await;
            next = env.now() + REDIAL_PERIOD;
            if let Ok(Ok(connection)) = env.timeout(REDIAL_PERIOD, attempt()).await {
                return connection;
            }
        }
    });
    luthier_env::select! {
        result = first => result,
        connection = further => Ok(connection),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test(start_paused = true)]
    async fn peer_that_drops_attempts_is_reached_within_one_period_after_it_stops() {
        let env = &Env::simulated(1);
        let accepts_from = env.now() + Duration::from_millis(1600);
        let attempt = || async move {
            if env.now() < accepts_from {
                pending::<()>().await;
            }
            Ok::<(), ()>(())
        };

        assert_eq!(race(env, attempt(), attempt).await, Ok(()));
        assert!(env.now() - accepts_from <= REDIAL_PERIOD);
    }

    #[tokio::test(start_paused = true)]
    async fn distant_peer_is_judged_by_the_first_attempt() {
        let env = &Env::simulated(1);
        for result in [Ok(()), Err("refused")] {
            let attempt = || async move {
                env.sleep(REDIAL_PERIOD * 3).await;
                result
            };
            assert_eq!(race(env, attempt(), attempt).await, result);
        }
    }
}
