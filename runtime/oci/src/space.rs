//! A reserve of disk space that no image may use, so that one image cannot fill the node's disk.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
};

const RESERVE_BYTES: u64 = 128 << 20;
/// Content up to this size is written without a check.
const CHECK_EVERY_BYTES: u64 = 32 << 20;

/// A monitor of the free space on a file system that is being written to.
pub(crate) struct SpaceMonitor {
    /// Any file or directory on that file system.
    on: File,
    unchecked: u64,
}

impl SpaceMonitor {
    pub(crate) fn new(on: File) -> Self {
        Self { on, unchecked: 0 }
    }

    /// Counts bytes that are about to be written, and fails once the reserve is reached.
    pub(crate) fn count(&mut self, bytes: usize) -> io::Result<()> {
        self.unchecked += bytes as u64;
        if self.unchecked < CHECK_EVERY_BYTES {
            return Ok(());
        }
        self.unchecked = 0;
        let disk = nix::sys::statvfs::fstatvfs(&self.on)?;
        // File systems without a size report no blocks
        if disk.blocks() == 0 || disk.blocks_available() * disk.fragment_size() >= RESERVE_BYTES {
            return Ok(());
        }
        let why = format!("less than {} MiB of disk are free", RESERVE_BYTES >> 20);
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }
}

/// A reader whose content is written to the monitored file system.
pub(crate) struct MonitoredReader<R>(pub(crate) R, pub(crate) SpaceMonitor);

impl<R: Read> Read for MonitoredReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.0.read(buffer)?;
        self.1.count(n)?;
        Ok(n)
    }
}
