//! The cache of images, which all tests of a user share.
//!
//! ```text
//! <key>/           an entry. Each user holds a shared flock on it, and eviction an exclusive one
//! <key>/content/   an image store, or the files of one image
//! <key>/change     the file whose flock is the right to change the content
//! <key>/bytes      the content's size. It exists only while the content is complete
//! ```
//!
//! The kernel releases the locks of a process that is killed, and the next process finds an entry
//! without `bytes` and starts again. Every function here may block.
//!
//! A pulled image is keyed by the ID maps and its full name. An archive or a program's image is keyed
//! by each file's content, or by its inode, size, mode and times. Entries share no layers. The least
//! recently used entries are evicted first, unless a process holds their lock.

use ring::digest::{Context, SHA256};
use std::{
    cmp::Reverse,
    ffi::OsString,
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const CONTENT: &str = "content";
const CHANGE_LOCK: &str = "change";
const SIZE: &str = "bytes";
/// The least size with which an entry is charged, which bounds their number.
const MIN_ENTRY_BYTES: u64 = 1 << 20;
const KEY_BYTES: usize = 16;

/// A digest of everything that determines the content of an entry.
#[derive(Clone)]
pub(super) struct Key(Context);

impl Key {
    pub(super) fn new(kind: &str) -> Self {
        let mut key = Self(Context::new(&SHA256));
        key.add(kind);
        key
    }

    pub(super) fn add(&mut self, part: impl AsRef<[u8]>) {
        let part = part.as_ref();
        self.0.update(&part.len().to_le_bytes());
        self.0.update(part);
    }

    /// Adds the identity of a file in place of its content, which is therefore never read.
    pub(super) fn add_identity(&mut self, file: &fs::Metadata) {
        // Not the ctime, which changes whenever cargo links a program into place.
        let identity = (file.dev(), file.ino(), file.len(), file.mode());
        let times = (file.modified().ok(), file.created().ok());
        self.add(format!("{identity:?} {times:?}"));
    }

    pub(super) fn name(&self) -> String {
        let digest = self.0.clone().finish();
        luthier_env::hex(&digest.as_ref()[..KEY_BYTES])
    }
}

#[derive(Clone, Debug)]
pub(super) struct Cache {
    dir: PathBuf,
    max_bytes: u64,
}

/// An entry that is in use, and is not evicted until this is dropped.
#[derive(Debug)]
pub(super) struct Entry {
    cache: Cache,
    path: PathBuf,
    lock: File,
}

impl Drop for Entry {
    fn drop(&mut self) {
        // A child process shares the lock until its exec. Closing releases it in any case.
        drop(self.lock.unlock());
    }
}

/// The sole right to change the content of an entry.
#[derive(Debug)]
pub(super) struct Change {
    entry: Entry,
    _lock: File,
}

impl Cache {
    pub(super) fn new(dir: PathBuf, max_bytes: u64) -> Self {
        Self { dir, max_bytes }
    }

    /// Returns the entry for `key` if it is complete.
    pub(super) fn find(&self, key: &Key) -> io::Result<Option<Entry>> {
        let entry = self.hold(&self.dir.join(key.name()))?;
        Ok(entry.filter(Entry::is_complete))
    }

    /// Returns the entry for `key`. If it is missing, `fill` gets the empty directory for its
    /// content, while other users of that key wait.
    pub(super) fn find_or_fill(
        &self,
        key: &Key,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Entry> {
        if let Some(entry) = self.find(key)? {
            return Ok(entry);
        }

        let change = self.change(key)?;
        if change.entry.is_complete() {
            return Ok(change.entry);
        }
        fill(&change.content())?;
        change.commit()
    }

    /// Waits for the right to change the entry for `key`, whose content is then complete or empty.
    pub(super) fn change(&self, key: &Key) -> io::Result<Change> {
        let path = self.dir.join(key.name());
        let entry = loop {
            fs::create_dir_all(&path)?;
            if let Some(entry) = self.hold(&path)? {
                break entry;
            }
        };

        let lock = File::create(path.join(CHANGE_LOCK))?;
        lock.lock()?;
        if !entry.is_complete() {
            luthier_fstree::remove(entry.content())?;
            fs::create_dir(entry.content())?;
        }
        Ok(Change { entry, _lock: lock })
    }

    /// Locks the entry at `path` against eviction, unless it is missing or has just been evicted.
    fn hold(&self, path: &Path) -> io::Result<Option<Entry>> {
        let Some(lock) = open(path)? else {
            return Ok(None);
        };
        lock.lock_shared()?;
        if !is_at(&lock, path)? {
            return Ok(None);
        }

        // The directory's mtime is the time of the last use.
        let now = nix::sys::time::TimeSpec::UTIME_NOW;
        nix::sys::stat::futimens(&lock, &now, &now)?;
        Ok(Some(Entry {
            cache: self.clone(),
            path: path.to_owned(),
            lock,
        }))
    }

    /// Removes incomplete entries, and the least recently used ones beyond the bound. Entries that
    /// are in use stay.
    pub(super) fn evict(&self) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let mut entries = Vec::new();
        for name in own_names(&self.dir, KEY_BYTES)? {
            let path = self.dir.join(name);
            // Another process may have evicted it since.
            if let Ok(used) = fs::metadata(&path).and_then(|found| found.modified()) {
                entries.push((Reverse(used), recorded_bytes(&path), path));
            }
        }
        entries.sort();

        let mut total: u64 = entries.iter().filter_map(|(_, bytes, _)| *bytes).sum();
        for (_, bytes, path) in entries.iter().rev() {
            if bytes.is_some() && total <= self.max_bytes {
                continue;
            }
            match remove_if_unused(path) {
                Ok(true) => total -= bytes.unwrap_or(0),
                Ok(false) => {}
                Err(error) => tracing::warn!("cannot evict {}: {error}", path.display()),
            }
        }
        Ok(())
    }
}

impl Entry {
    pub(super) fn content(&self) -> PathBuf {
        self.path.join(CONTENT)
    }

    fn is_complete(&self) -> bool {
        recorded_bytes(&self.path).is_some()
    }
}

impl Change {
    pub(super) fn content(&self) -> PathBuf {
        self.entry.content()
    }

    /// Declares the content complete, and makes room for it.
    pub(super) fn commit(self) -> io::Result<Entry> {
        let usage = luthier_fstree::usage(&self.content(), u64::MAX)?;
        let bytes = usage.bytes.max(MIN_ENTRY_BYTES).to_string();
        luthier_env::replace_file(&self.entry.path.join(SIZE), bytes.as_bytes())?;
        self.entry.cache.evict()?;
        Ok(self.entry)
    }
}

/// Lists the names in `dir` that are `bytes` in hex. Others are the user's, and are never removed.
pub(super) fn own_names(dir: &Path, bytes: usize) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let digits = name.as_encoded_bytes();
        if digits.len() == 2 * bytes && digits.iter().all(u8::is_ascii_hexdigit) {
            names.push(name);
        }
    }
    Ok(names)
}

fn recorded_bytes(entry: &Path) -> Option<u64> {
    fs::read_to_string(entry.join(SIZE)).ok()?.parse().ok()
}

/// Removes a directory unless a process holds its flock. Returns whether it is gone.
fn remove_if_unused(path: &Path) -> io::Result<bool> {
    let Some(lock) = open(path)? else {
        return Ok(true);
    };
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(false),
        Err(TryLockError::Error(error)) => return Err(error),
    }

    if is_at(&lock, path)? {
        // First, so that an interrupted removal leaves nothing that seems complete.
        luthier_fstree::remove(path.join(SIZE))?;
        luthier_fstree::remove(path)?;
    }
    Ok(true)
}

pub(super) fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Returns whether `path` still leads to `file`.
pub(super) fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(found) => Ok(found.ino() == file.metadata()?.ino()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        time::{Duration, SystemTime},
    };

    fn fill(cache: &Cache, key: &str) -> Entry {
        let write = |content: &Path| fs::write(content.join("file"), key);
        cache.find_or_fill(&Key::new(key), write).unwrap()
    }

    #[test]
    fn parallel_users_of_one_key_fill_it_once() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::new(dir.path().into(), 0);
        let fills = AtomicUsize::new(0);
        let write = |content: &Path| {
            fills.fetch_add(1, Ordering::Relaxed);
            fs::write(content.join("file"), "whole")
        };

        let entries = std::thread::scope(|scope| {
            let user = || cache.find_or_fill(&Key::new("a"), write).unwrap();
            [(); 8]
                .map(|()| scope.spawn(user))
                .map(|t| t.join().unwrap())
        });
        assert_eq!(fills.into_inner(), 1);
        for entry in entries {
            assert_eq!(fs::read(entry.content().join("file")).unwrap(), b"whole");
        }
    }

    #[test]
    fn interrupted_fill_is_never_found_and_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::new(dir.path().into(), u64::MAX);
        for key in ["a", "b"] {
            let change = cache.change(&Key::new(key)).unwrap();
            fs::write(change.content().join("half"), "").unwrap();
        }
        assert!(cache.find(&Key::new("a")).unwrap().is_none());

        let entry = fill(&cache, "a");
        assert!(!entry.content().join("half").exists());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn eviction_leaves_what_is_no_entry() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("holidays")).unwrap();
        Cache::new(dir.path().into(), 0).evict().unwrap();
        assert!(dir.path().join("holidays").exists());
    }

    #[test]
    fn eviction_takes_the_least_recently_used_entry_that_nobody_holds() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::new(dir.path().into(), 3 * MIN_ENTRY_BYTES);
        let keys = ["held", "used again", "oldest"];
        let held = fill(&cache, "held");
        for key in keys {
            fill(&cache, key);
        }
        for (second, key) in (1..).zip(keys) {
            let entry = File::open(dir.path().join(Key::new(key).name())).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            entry.set_modified(time).unwrap();
        }
        let is_cached = |key| cache.find(&Key::new(key)).unwrap().is_some();
        assert!(is_cached("used again"));

        fill(&cache, "new");
        assert!(held.content().join("file").exists());
        assert_eq!(keys.map(is_cached), [true, true, false]);
    }
}
