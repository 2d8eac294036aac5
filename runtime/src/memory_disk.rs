//! [`MemoryDisk`], the file system of a simulated node.

use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};
use tokio::sync::Notify;

/// The size at which a file that is appended to loses its older half.
const MAX_FILE_BYTES: usize = 8 << 20;

/// A file system in memory, which a simulated runtime shares with its agent.
///
/// The host paths of a container's mounts and log refer to it. It has no owners, modes or links,
/// and the parents of a path exist as long as the path does. Clones share their files.
///
/// ```
/// let disk = luthier_runtime::MemoryDisk::default();
/// disk.write("/etc/app/mode", "fast");
/// assert_eq!(disk.read("/etc/app/mode").as_deref(), Some(&b"fast"[..]));
/// assert_eq!(disk.list("/etc"), Some(vec!["app".to_owned()]));
/// ```
#[derive(Clone, Default)]
pub struct MemoryDisk {
    entries: Arc<Mutex<Entries>>,
    appended: Arc<Notify>,
}

/// Files by path. `None` is a directory.
type Entries = BTreeMap<PathBuf, Option<File>>;

#[derive(Default)]
struct File {
    /// The offset of `data`, which is not 0 once the file has lost its start.
    start: u64,
    data: Vec<u8>,
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryDisk").finish_non_exhaustive()
    }
}

impl MemoryDisk {
    /// Returns the content of a file, or `None` if there is no such file.
    pub fn read(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        self.read_from(path, 0).map(|(data, _)| data)
    }

    /// Returns the content of a file from `offset`, and the offset of its end.
    pub fn read_from(&self, path: impl AsRef<Path>, offset: u64) -> Option<(Vec<u8>, u64)> {
        let entries = lock(&self.entries);
        let File { start, data } = entries.get(path.as_ref())?.as_ref()?;
        let skipped = usize::try_from(offset.saturating_sub(*start)).unwrap_or(usize::MAX);
        let rest = data.get(skipped..).unwrap_or_default();
        Some((rest.to_vec(), start + data.len() as u64))
    }

    /// Waits until appending has made a file longer than `offset`.
    pub async fn grown(&self, path: impl AsRef<Path>, offset: u64) {
        loop {
            let appended = self.appended.notified();
            let end = self.read_from(path.as_ref(), u64::MAX);
            if end.is_some_and(|(_, end)| end > offset) {
                return;
            }
            appended.await;
        }
    }

    /// Creates or replaces a file.
    pub fn write(&self, path: impl Into<PathBuf>, data: impl Into<Vec<u8>>) {
        let data = data.into();
        lock(&self.entries).insert(path.into(), Some(File { start: 0, data }));
    }

    /// Appends to a file, which is created if necessary. At 8 MiB the older half of its lines is
    /// dropped.
    pub fn append(&self, path: impl Into<PathBuf>, data: &[u8]) {
        let mut entries = lock(&self.entries);
        let file = entries.entry(path.into()).or_default();
        let file = file.get_or_insert_default();
        file.data.extend_from_slice(data);
        if file.data.len() > MAX_FILE_BYTES {
            let least = file.data.len() - MAX_FILE_BYTES / 2;
            let line_end = file.data[least..].iter().position(|byte| *byte == b'\n');
            let cut = least + line_end.map_or(0, |at| at + 1);
            file.data.drain(..cut);
            file.start += cut as u64;
        }
        drop(entries);
        self.appended.notify_waiters();
    }

    /// Creates a directory, unless the path exists.
    pub fn create_directory(&self, path: impl Into<PathBuf>) {
        lock(&self.entries).entry(path.into()).or_default();
    }

    /// Replaces the content of a directory at once. The paths of `files` are relative to it.
    pub fn replace_directory(
        &self,
        path: impl AsRef<Path>,
        files: impl IntoIterator<Item = (PathBuf, Vec<u8>)>,
    ) {
        let path = path.as_ref();
        let file = |(name, data)| {
            let mut path = path.join(name);
            path.shrink_to_fit(); // joining doubles the capacity
            (path, Some(File { start: 0, data }))
        };
        let files: Vec<_> = files.into_iter().map(file).collect();
        let mut entries = lock(&self.entries);
        remove(&mut entries, path);
        entries.insert(path.to_owned(), None);
        entries.extend(files);
    }

    /// Returns the sorted names in a directory, or `None` if there is no such directory.
    pub fn list(&self, path: impl AsRef<Path>) -> Option<Vec<String>> {
        let (entries, path) = (lock(&self.entries), path.as_ref());
        let name = |inner: &PathBuf| {
            let first = inner.strip_prefix(path).ok()?.iter().next()?;
            Some(first.to_string_lossy().into_owned())
        };
        let names: BTreeSet<_> = below(&entries, path).filter_map(name).collect();
        let exists = entries.get(path).map_or(!names.is_empty(), Option::is_none);
        exists.then(|| names.into_iter().collect())
    }

    /// Removes a file, or a directory with its content.
    pub fn remove(&self, path: impl AsRef<Path>) {
        remove(&mut lock(&self.entries), path.as_ref());
    }
}

/// Returns the path and all that is below it. Paths sort by component, so these are adjacent.
fn below<'e>(entries: &'e Entries, path: &'e Path) -> impl Iterator<Item = &'e PathBuf> {
    let from = entries.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
    from.map(|(inner, _)| inner)
        .take_while(move |inner| inner.starts_with(path))
}

fn remove(entries: &mut Entries, path: &Path) {
    for inner in Vec::from_iter(below(entries, path).cloned()) {
        entries.remove(&inner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_directory_keeps_its_neighbours_with_the_same_prefix() {
        let disk = MemoryDisk::default();
        for path in ["/a/x", "/a/y/z", "/a-b/x", "/a.c"] {
            disk.write(path, "");
        }
        assert_eq!(disk.list("/a").unwrap(), ["x", "y"]);
        disk.remove("/a");
        assert_eq!(disk.list("/").unwrap(), ["a-b", "a.c"]);
    }

    #[test]
    fn long_file_loses_whole_lines_and_keeps_its_offsets() {
        let (disk, line) = (MemoryDisk::default(), "x".repeat(99_999) + "\n");
        for _ in 0..100 {
            disk.append("/log", line.as_bytes());
        }
        let (data, end) = disk.read_from("/log", 0).unwrap();
        assert!(data.len() <= MAX_FILE_BYTES && data.len().is_multiple_of(line.len()));
        assert_eq!(end, 10_000_000);
        assert_eq!(disk.read_from("/log", end - 2).unwrap().0, b"x\n");
    }
}
