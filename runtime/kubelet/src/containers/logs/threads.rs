//! The bound on the threads that read logs for clients.

use luthier_env::Env;
use std::{io, sync::Arc};
use tokio::sync::Semaphore;

/// With a thread for each stream, one client's streams would fill the blocking pool and take the
/// processors from the rest of the machine, which may include a Raft member.
const MAX_CONCURRENT_READS: usize = 2;

/// The turns that all log streams of a node take, in order of arrival. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct LogThreads {
    pub(super) env: Env,
    turns: Arc<Semaphore>,
}

impl LogThreads {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            turns: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
        }
    }

    /// Runs `work` on a blocking thread. It keeps its turn even if the caller is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let turn = self
            .turns
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let done = self.env.blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn abandoned_reads_keep_their_turns_until_they_end() {
        let threads = LogThreads::new(&Env::real());
        let mut gates = Vec::new();
        for _ in 0..MAX_CONCURRENT_READS {
            let (gate, opened) = std::sync::mpsc::channel::<()>();
            assert!(threads.run(move || opened.recv()).now_or_never().is_none());
            gates.push(gate);
        }
        assert_eq!(threads.turns.available_permits(), 0);

        gates.pop();
        assert_eq!(threads.run(|| 7).await.unwrap(), 7);
    }
}
