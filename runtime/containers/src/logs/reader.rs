//! The reader of logs, and the bound on its threads.

use super::{LogFile, LogOptions, read};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream::BoxStream};
use luthier_env::Env;
use luthier_runtime::MemoryDisk;
use std::{io, sync::Arc};
use tokio::sync::Semaphore;

/// With a thread for each stream, one client's streams would fill the blocking pool and take the
/// processors from the rest of the machine, which may include a Raft member.
const MAX_CONCURRENT_READS: usize = 2;

/// The text of a log, in chunks that need not end with a line. An error is its last item.
pub type LogStream = BoxStream<'static, io::Result<Bytes>>;

/// The reader of a node's logs. Its streams take turns on two threads, which clones share.
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(super) env: Env,
    turns: Arc<Semaphore>,
    disk: Option<MemoryDisk>,
}

impl LogReader {
    /// Creates a reader of the machine's disk.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            turns: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
            disk: None,
        }
    }

    /// Reads from a runtime's [memory disk](luthier_runtime::ContainerRuntime::memory_disk), if it
    /// has one. A log that does not exist there is empty.
    #[must_use]
    pub fn with_memory_disk(mut self, disk: Option<MemoryDisk>) -> Self {
        self.disk = disk;
        self
    }

    /// Returns the lines that `options` select. With `follow`, the stream ends after `ended`
    /// resolves, which signals that the container has exited.
    ///
    /// # Errors
    /// The log does not exist or cannot be opened.
    pub async fn read(
        &self,
        log: LogFile,
        options: LogOptions,
        ended: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<LogStream> {
        let ended = ended.boxed();
        Ok(match self.disk.clone() {
            Some(disk) => read::read_memory(disk, log.path().into(), options, ended).boxed(),
            None => read::read(self, log, options, ended).await?.boxed(),
        })
    }

    /// Runs another blocking read within the same bound. It keeps its turn even if the caller is
    /// dropped.
    ///
    /// # Errors
    /// `work` has panicked, or the node was killed.
    pub async fn run<T: Send + 'static>(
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

    #[tokio::test]
    async fn abandoned_reads_keep_their_turns_until_they_end() {
        let threads = LogReader::new(&Env::real());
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
