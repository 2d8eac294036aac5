//! The request of `luthier down` to a running node, to end its pods when it gets SIGTERM.
//!
//! The node still has its network, its drivers and perhaps its API, which hooks may need. The
//! request is a file that counts only while it is locked, so that a killed `down` does not make a
//! later restart end the pods. Without it, or with another version, the node only exits.

use luthier_assembly::{DataDir, Worker};
use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

const FILE: &str = "luthier-down";
const HEADER: &str = "luthier-down 1\n";

/// A request, which ends when it is dropped.
pub(crate) struct Request {
    path: PathBuf,
    _locked: File,
}

impl Request {
    /// Makes a request. After a failure, as on a full disk, the caller ends the pods itself.
    pub(crate) fn new(data_dir: &Path, limit: Duration) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        if pending(data_dir).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        let text = format!("{HEADER}{}", limit.as_secs());
        DataDir::write_own(data_dir, FILE, &text).map_err(io::Error::other)?;
        let file = File::open(&path)?;
        file.lock()?;
        Ok(Self {
            path,
            _locked: file,
        })
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        // Without its lock, a file that stays has no effect.
        let _ = fs::remove_file(&self.path);
    }
}

/// Stops a worker. Its pods keep running, unless their end is requested.
pub(crate) async fn stop(worker: Worker, data: &DataDir) {
    match pending(data.path()) {
        Some(limit) if !limit.is_zero() => worker.terminate_pods(limit).await,
        _ => worker.stop().await,
    }
}

/// Returns the limit of the pods' grace periods, if their end is requested.
pub(crate) fn pending(data_dir: &Path) -> Option<Duration> {
    let path = data_dir.join(FILE);
    let locked = File::open(&path).ok()?.try_lock_shared();
    read(&path).filter(|_| matches!(locked, Err(TryLockError::WouldBlock)))
}

fn read(path: &Path) -> Option<Duration> {
    let text = fs::read_to_string(path).ok()?;
    text.strip_prefix(HEADER)?
        .parse()
        .ok()
        .map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_of_a_killed_command_has_no_effect_and_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), format!("{HEADER}5")).unwrap();
        assert_eq!(pending(dir.path()), None);

        let limit = Duration::from_secs(7);
        let _request = Request::new(dir.path(), limit).unwrap();
        assert_eq!(pending(dir.path()), Some(limit));
    }
}
