//! The search for a server that responds.

use futures::{StreamExt, stream::FuturesUnordered};
use luthier_env::Env;
use std::{fmt, time::Duration};

/// One pass over servers with addresses of the type `A`, which fail with errors of the type `E`.
///
/// # Expected flow
/// Call [`next`](Self::next) with a probe that changes nothing, such as a handshake, and send the
/// request to the server that it returns. If that fails too and may be repeated, call
/// [`failed`](Self::failed) and go on. `Display` lists each failure with its address.
///
/// # Guarantees
/// A silent server delays the others by no more than the head start. None is returned twice.
///
/// ```
/// use luthier_store_recovery::Search;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let mut search = Search::new(&luthier_env::Env::real(), vec!["a", "b"]);
/// let probe = |server| async move { if server == "a" { Err("refused") } else { Ok(()) } };
/// assert_eq!(search.next(probe).await, Some(("b", ())));
///
/// search.failed("b", "no quorum");
/// assert_eq!(search.next(probe).await, None);
/// assert_eq!(search.to_string(), "a: refused; b: no quorum");
/// # });
/// ```
#[derive(Debug)]
pub struct Search<A, E> {
    env: Env,
    head_start: Duration,
    remaining: Vec<A>,
    failures: Vec<(A, E)>,
}

impl<A: Clone + PartialEq, E> Search<A, E> {
    /// Creates a search that probes all `servers` at once.
    pub fn new(env: &Env, servers: Vec<A>) -> Self {
        Self {
            env: env.clone(),
            head_start: Duration::ZERO,
            remaining: servers,
            failures: Vec::new(),
        }
    }

    /// Starts each further probe only after a failure, or after this long without a response.
    #[must_use]
    pub fn with_head_start(self, head_start: Duration) -> Self {
        Self { head_start, ..self }
    }

    /// Returns the first server whose `probe` succeeds, or `None` once all have failed. The other
    /// probes are dropped. Each needs a time limit of its own.
    pub async fn next<T, F>(&mut self, probe: impl Fn(A) -> F) -> Option<(A, T)>
    where
        F: Future<Output = Result<T, E>>,
    {
        let mut waiting = self.remaining.clone().into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            if let Some(server) = waiting.next() {
                let probed = probe(server.clone());
                running.push(async move { (server, probed.await) });
            }
            let (server, result) = if waiting.len() == 0 {
                running.next().await?
            } else if !self.head_start.is_zero()
                && let Ok(ended) = self.env.timeout(self.head_start, running.next()).await
            {
                ended?
            } else {
                continue;
            };

            // The servers that this one has overtaken come last from now on.
            let place = self.remaining.iter().position(|one| *one == server);
            self.remaining.rotate_left(place.unwrap_or(0));
            self.remaining.retain(|one| *one != server);
            match result {
                Ok(found) => return Some((server, found)),
                Err(error) => self.failed(server, error),
            }
        }
    }

    /// Records that a server has failed after its probe.
    pub fn failed(&mut self, server: A, error: E) {
        self.failures.push((server, error));
    }

    /// Returns the failures, in the order in which they occurred.
    pub fn into_failures(self) -> Vec<(A, E)> {
        self.failures
    }
}

impl<A: fmt::Display, E: fmt::Display> fmt::Display for Search<A, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (server, error) in &self.failures {
            write!(f, "{separator}{server}: {error}")?;
            separator = "; ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn silent_server_costs_one_head_start_and_is_then_probed_last() {
        let env = &Env::simulated(1);
        let probed = &RefCell::new(vec![]);
        let probe = |server| async move {
            probed.borrow_mut().push(server);
            if server == "silent" {
                env.sleep(3 * SECOND).await;
            }
            ["a", "b"].contains(&server).then_some(()).ok_or("failed")
        };
        let start = env.now();
        let mut search = Search::new(env, vec!["silent", "down", "a", "b"]).with_head_start(SECOND);

        assert_eq!(search.next(probe).await, Some(("a", ())));
        assert_eq!(search.next(probe).await, Some(("b", ())));
        assert_eq!(env.now(), start + SECOND);

        assert_eq!(search.next(probe).await, None);
        assert_eq!(*probed.borrow(), ["silent", "down", "a", "b", "silent"]);
        assert_eq!(search.to_string(), "down: failed; silent: failed");
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_head_start_the_fastest_server_is_returned() {
        let env = &Env::simulated(1);
        let probe = |seconds: u32| async move {
            env.sleep(seconds * SECOND).await;
            Ok::<_, ()>(env.now())
        };
        let start = env.now();
        let found = Search::new(env, vec![3, 2, 1]).next(probe).await;
        assert_eq!(found, Some((1, start + SECOND)));
    }
}
