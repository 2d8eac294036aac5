//! The handle of an open data directory.

use luthier_env::{Cancel, Disk, DiskLock};
use std::{io, sync::Arc};

/// The data directory and its lock. Each background task holds a clone, so the directory stays
/// locked until the task ends.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) cluster: u64,
    pub(crate) _lock: Arc<DiskLock>,
    /// Cancelled when the member stops and waits for its background tasks.
    pub(crate) shutdown: Cancel,
}

impl DataDir {
    /// Fails if the member is stopping. Long-running tasks call it between steps.
    pub(crate) fn check_cancelled(&self) -> io::Result<()> {
        if self.shutdown.is_cancelled() {
            Err(io::Error::other("the store was closed"))
        } else {
            Ok(())
        }
    }
}
