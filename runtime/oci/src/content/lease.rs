//! Work directories in `ingest`, each locked by the process that uses it.
//!
//! The kernel releases the lock when that process dies, so an unlocked directory is a leftover.
//! All functions here but `drop` need the store's exclusive lock.

use nix::mount::{MntFlags, umount2};
use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

const WORK: &str = "work-";
const TRASH: &str = "trash-";
/// The file in a work directory that lists layers, one a line.
const PINS: &str = "pins";

/// A locked directory, removed on drop. The layers it pins are not collected meanwhile.
#[derive(Debug)]
pub(crate) struct Lease {
    path: PathBuf,
    files: AtomicU64,
    _lock: File,
}

impl Lease {
    pub(super) fn new(ingest: &Path, pins: &[String]) -> io::Result<Self> {
        let path = unused(ingest, WORK);
        fs::create_dir(&path)?;
        let lease = Self::take(path)?;
        fs::write(lease.path.join(PINS), pins.join("\n"))?;
        Ok(lease)
    }

    /// Renames a directory into `ingest` atomically. Dropping the result removes its files.
    pub(super) fn trash(ingest: &Path, directory: &Path) -> io::Result<Self> {
        let path = unused(ingest, TRASH);
        #[expect(clippy::disallowed_methods, reason = "moves a directory")]
        fs::rename(directory, &path)?;
        Self::take(path)
    }

    /// Returns the leftovers, to be dropped, and the layers that live leases pin.
    pub(super) fn survey(ingest: &Path) -> io::Result<(Vec<Self>, Vec<String>)> {
        let (mut leftovers, mut pins) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(ingest)? {
            let entry = entry?;
            let (path, name) = (entry.path(), entry.file_name());
            if !name.to_str().is_some_and(is_own) {
                continue;
            }
            let work = name.to_string_lossy().starts_with(WORK);
            let surveyed = || -> io::Result<()> {
                if !entry.file_type()?.is_dir() {
                    return fs::remove_file(&path);
                }
                match Self::take(path.clone()) {
                    Ok(leftover) => {
                        if work || name == "probe" {
                            // An interrupted overlayfs probe; fails where nothing is mounted
                            let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
                            let _ = umount2(&path.join("root"), flags);
                        }
                        leftovers.push(leftover);
                    }
                    Err(e) if e.kind() == ErrorKind::WouldBlock && work => {
                        let listed = fs::read_to_string(path.join(PINS))?;
                        pins.extend(listed.lines().map(str::to_owned));
                    }
                    Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                    Err(e) => return Err(e),
                }
                Ok(())
            }();
            // Its owner may have removed it meanwhile
            if let Some(e) = surveyed.err().filter(|e| e.kind() != ErrorKind::NotFound) {
                return Err(e);
            }
        }
        Ok((leftovers, pins))
    }

    fn take(path: PathBuf) -> io::Result<Self> {
        let lock = File::open(&path)?;
        lock.try_lock().map_err(|e| match e {
            TryLockError::WouldBlock => ErrorKind::WouldBlock.into(),
            TryLockError::Error(e) => e,
        })?;
        // If its owner has just removed it, the name is free and must not be removed again
        fs::symlink_metadata(&path)?;
        Ok(Self {
            path,
            files: AtomicU64::new(0),
            _lock: lock,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a file without a name, whose space is freed when it is closed.
    pub(crate) fn temporary_file(&self) -> io::Result<File> {
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        let path = self.path.join(format!("file-{number}"));
        let mut options = File::options();
        let file = (options.read(true).write(true).create_new(true).mode(0o600)).open(&path)?;
        fs::remove_file(path)?;
        Ok(file)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Err(error) = luthier_fstree::remove(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a work directory");
        }
    }
}

/// Returns whether any release gives this name to an entry of `ingest`.
fn is_own(name: &str) -> bool {
    let number = name.strip_prefix(WORK).or_else(|| name.strip_prefix(TRASH));
    number.is_some_and(|number| number.parse::<u64>().is_ok())
        || matches!(name, "probe" | "image.json" | "plain.tar")
        || luthier_fstree::is_generated_name(name)
}

fn unused(ingest: &Path, prefix: &str) -> PathBuf {
    let mut paths = (0u64..).map(|n| ingest.join(format!("{prefix}{n}")));
    let free = paths.find(|path| fs::symlink_metadata(path).is_err());
    free.expect("a directory has fewer than 2^64 entries")
}
