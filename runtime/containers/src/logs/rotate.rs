//! Rotation of container logs (pkg/kubelet/logs/container_log_manager.go). Old files are not
//! compressed, so that they can be read like the current one.

use super::LogFile;
use futures::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime, Error, ErrorKind};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

const SUFFIX_FORMAT: &str = "%Y%m%d-%H%M%S";
const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ROTATIONS_IN_FLIGHT: usize = 16;

/// The bounds on the log of one container. The default is five files of 10 MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rotation {
    /// The size from which a file is full. It grows further until it is rotated.
    pub max_file_bytes: u64,
    /// The number of files, with the current one. At least two are kept.
    pub max_files: usize,
}

impl Default for Rotation {
    fn default() -> Self {
        Self {
            max_file_bytes: 10 << 20,
            max_files: 5,
        }
    }
}

impl Rotation {
    /// Sets [`max_file_bytes`](Self::max_file_bytes).
    #[must_use]
    pub fn with_max_file_bytes(mut self, max_file_bytes: u64) -> Self {
        self.max_file_bytes = max_file_bytes;
        self
    }

    /// Sets [`max_files`](Self::max_files).
    #[must_use]
    pub fn with_max_files(mut self, max_files: usize) -> Self {
        self.max_files = max_files;
        self
    }
}

impl LogFile {
    /// Returns whether the log of a running container is full, or its rotation was interrupted.
    pub fn needs_rotation(&self, policy: Rotation) -> bool {
        match fs::symlink_metadata(self.path()) {
            Ok(current) => current.len() >= policy.max_file_bytes,
            // An agent was killed between the renaming and the reopening.
            Err(_) => !self.files().is_empty(),
        }
    }

    /// Renames the file if it is full, removes the oldest ones, and makes the runtime reopen the
    /// log of the container `id`.
    ///
    /// # Errors
    /// A file cannot be renamed or removed, or the runtime fails. The file that the runtime writes
    /// then keeps its name, and the call can be repeated.
    pub async fn rotate(
        &self,
        env: &Env,
        runtime: &dyn ContainerRuntime,
        id: &ContainerId,
        policy: Rotation,
    ) -> io::Result<()> {
        let now = Timestamp::from_nanosecond(env.wall().0.into()).unwrap_or(Timestamp::MAX);
        let log = self.clone();
        let renamed = env.blocking(move || rename_if_full(&log, policy, now));
        let renamed = renamed.await.map_err(io::Error::other)??;

        let reopened = env.timeout(REOPEN_TIMEOUT, runtime.reopen_log(id)).await;
        let reopened =
            reopened.map_err(|_| Error::new(ErrorKind::Timeout, "call", "the container runtime"));
        if let Err(e) = reopened.flatten() {
            // The runtime still writes to the old file, unless only its response was lost.
            if let Some((current, rotated)) = renamed.filter(|(current, _)| !current.exists()) {
                #[expect(clippy::disallowed_methods, reason = "rotates a log")]
                fs::rename(rotated, current)?;
            }
            return Err(io::Error::other(e));
        }
        Ok(())
    }
}

/// [Rotates](LogFile::rotate) the logs that [need it](LogFile::needs_rotation), 16 at a time. A
/// container for which the runtime hangs delays the others by at most 10 s.
///
/// # Errors
/// Returns the first failure with the log's path, after it has tried all logs.
pub async fn rotate_all(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    full: Vec<(ContainerId, LogFile)>,
    policy: Rotation,
) -> io::Result<()> {
    let rotations = Vec::from_iter(full.into_iter().map(|(id, log)| async move {
        let rotated = log.rotate(env, runtime, &id, policy).await;
        rotated.map_err(|e| {
            let text = format!("cannot rotate {}: {e}", log.path().display());
            io::Error::new(e.kind(), text)
        })
    }));
    let results = stream::iter(rotations).buffer_unordered(MAX_ROTATIONS_IN_FLIGHT);
    results.collect::<Vec<_>>().await.into_iter().collect()
}

/// Renames the current log if it is full, and removes the oldest files. Returns
/// its old and new path.
fn rename_if_full(
    log: &LogFile,
    policy: Rotation,
    now: Timestamp,
) -> io::Result<Option<(PathBuf, PathBuf)>> {
    let current = log.path().to_owned();
    match fs::symlink_metadata(&current) {
        Ok(m) if m.len() >= policy.max_file_bytes => {}
        _ => return Ok(None),
    }
    let mut old = log.files();
    old.retain(|path| *path != current);
    let next = next_suffix(old.last().map(PathBuf::as_path), now);
    for file in old
        .iter()
        .take((old.len() + 2).saturating_sub(policy.max_files))
    {
        fs::remove_file(file)?;
    }
    let rotated = current.with_added_extension(next);
    #[expect(clippy::disallowed_methods, reason = "rotates a log")]
    fs::rename(&current, &rotated)?;
    Ok(Some((current, rotated)))
}

/// Returns the suffix for a file that is rotated `now`. Readers order files by their suffixes, so
/// it follows that of the `newest` one even if the clock was set back.
fn next_suffix(newest: Option<&Path>, now: Timestamp) -> String {
    let time_of = |path: &Path| DateTime::strptime(SUFFIX_FORMAT, path.extension()?.to_str()?).ok();
    let now = Offset::UTC.to_datetime(now);
    let earliest = newest
        .and_then(time_of)
        .map(|time| time.saturating_add(SignedDuration::from_secs(1)));
    now.max(earliest.unwrap_or(now))
        .strftime(SUFFIX_FORMAT)
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_runtime::{RuntimeWrapper, Simulated, Wrapped};

    /// A runtime that never reopens a log.
    #[derive(Debug)]
    struct Hung(Simulated);

    #[async_trait::async_trait]
    impl RuntimeWrapper for Hung {
        fn inner(&self) -> &dyn ContainerRuntime {
            &self.0
        }

        async fn reopen_log(&self, _: &ContainerId) -> luthier_runtime::Result<()> {
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_rotations_wait_together_and_are_undone() {
        let env = Env::simulated(1);
        let runtime = Wrapped(Hung(Simulated::new(env.clone())));
        let policy = Rotation::default().with_max_file_bytes(1);
        let dir = tempfile::tempdir().unwrap();
        let full = Vec::from(["a", "b", "c"].map(|name| {
            let path = dir.path().join(format!("{name}.log"));
            fs::write(&path, "full").unwrap();
            (ContainerId(name.to_owned()), LogFile::new(path))
        }));
        let start = env.now();

        let error = rotate_all(&env, &runtime, full.clone(), policy).await;

        assert!(error.unwrap_err().to_string().contains(".log"));
        assert!(env.now() - start < 2 * REOPEN_TIMEOUT);
        assert!(full.iter().all(|(_, log)| log.files() == [log.path()]));
    }

    #[test]
    fn rotation_keeps_the_newest_files_that_the_policy_allows() {
        let at = |max_file_bytes| Rotation {
            max_file_bytes,
            max_files: 4,
        };
        let dir = tempfile::tempdir().unwrap();
        let log = LogFile::new(dir.path().join("3.log"));
        let now: Timestamp = "2026-01-02T03:04:01Z".parse().unwrap();
        fs::write(dir.path().join("3.log.12"), "of an earlier release").unwrap();
        for i in 1..=7 {
            fs::write(dir.path().join("3.log"), "x".repeat(100)).unwrap();
            assert!(rename_if_full(&log, at(101), now).unwrap().is_none());
            let (_, rotated) = rename_if_full(&log, at(100), now).unwrap().unwrap();
            assert_eq!(rotated, dir.path().join(format!("3.log.20260102-03040{i}")));
        }
        fs::write(dir.path().join("3.log"), "").unwrap();
        let names: Vec<_> = log
            .files()
            .iter()
            .map(|p| p.file_name().unwrap().to_str().unwrap().to_owned())
            .collect();
        assert_eq!(
            names,
            [
                "3.log.20260102-030405",
                "3.log.20260102-030406",
                "3.log.20260102-030407",
                "3.log"
            ]
        );
    }
}
