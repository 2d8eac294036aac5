//! The logs of runs. They are apart from a run's directory, because they outlast it.

use super::writes::Writes;
use luthier::{
    env::Cancel,
    fleet::{Env, Stream, files},
};
use serde::{Deserialize, Serialize};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    path::PathBuf,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const MAX_ENDED_LOGS: usize = 100;

/// The request that a client passes to `Client::open` for a job's output.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogRequest {
    /// Whether the stream stays open until the run ends.
    pub follow: bool,
}

/// A directory with a file for each run.
#[derive(Clone, Debug)]
pub(super) struct Logs(PathBuf);

impl Logs {
    pub(super) fn new(directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        Ok(Self(directory))
    }

    pub(super) fn create(&self, id: &str) -> io::Result<File> {
        File::create(self.0.join(id))
    }

    /// Returns the log so far, and with `until` also what is added before that is triggered.
    pub(super) fn stream(&self, env: &Env, id: &str, until: Option<Cancel>) -> io::Result<Stream> {
        let path = self.0.join(id);
        let mut log = tokio::fs::File::from_std(File::open(&path)?);
        let (stream, mut client) = Stream::pair();
        let task_env = env.clone();

        // After an error the stream is dropped without a shutdown, which the client sees as one.
        let send = async move {
            if let Some(until) = until {
                follow(Writes::to(&task_env, &path)?, &mut log, &mut client, until).await?;
            }
            tokio::io::copy(&mut log, &mut client).await?;
            client.shutdown().await
        };
        env.spawn(format!("log of {id}"), send).detach();
        Ok(stream)
    }

    /// Removes the oldest logs of the runs that have ended.
    pub(super) fn prune(&self, is_in_use: impl Fn(&OsStr) -> bool) -> io::Result<()> {
        let ids = files::names(&self.0)?.into_iter();
        let mut ended = Vec::from_iter(ids.filter(|id| !is_in_use(id)).map(|id| self.0.join(id)));

        // The stop of another run may remove a file meanwhile, which then sorts first.
        ended.sort_by_cached_key(|path| path.metadata().and_then(|it| it.modified()).ok());
        ended
            .iter()
            .rev()
            .skip(MAX_ENDED_LOGS)
            .try_for_each(files::remove)
    }
}

async fn follow(
    mut writes: Writes,
    log: &mut tokio::fs::File,
    client: &mut Stream,
    until: Cancel,
) -> io::Result<()> {
    loop {
        tokio::io::copy(log, client).await?;
        luthier::env::select! {
            () = until.cancelled() => return Ok(()),
            // A client sends nothing, so it has left.
            _ = client.read_u8() => return Ok(()),
            written = writes.next() => written?,
        }
    }
}
