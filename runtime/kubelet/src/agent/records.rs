//! Keeps the [`PodRecord`] of each pod in `<root>/records/<uid>`.
//!
//! The files are outside the pods' directories, which an eviction removes, and whose locks a slow
//! volume can hold for minutes.
//!
//! A run is recorded before its container starts, so restart policies hold even if no status has
//! reached the API. The file is synced unless all of the pod's containers restart anyway. If it is
//! missing or damaged, the pod's status in the API takes its place.

use crate::{
    lifecycle::record::{EndCause, Life, PodRecord},
    spec::{is_static_uid, uid_of},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, lock, replace_file, replace_file_unsynced};
use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// The magic and version that precede the JSON of each file.
const HEADER: &str = "luthier-pod-life 1\n";

/// The storage of saved records. Its methods block.
pub(crate) trait RecordDisk: fmt::Debug + Send + Sync {
    /// Replaces a record. Unless it `must_sync`, a power cut can undo that.
    fn write(&self, uid: &str, record: &PodRecord, must_sync: bool) -> io::Result<()>;

    /// Removes a record, if it exists.
    fn remove(&self, uid: &str) -> io::Result<()>;
}

/// The records of a node's pods. The default keeps them only in memory.
#[derive(Debug, Default)]
pub(crate) struct RecordStore {
    disk: Option<Arc<dyn RecordDisk>>,
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
}

#[derive(Debug, Default)]
struct Entry {
    current: Mutex<PodRecord>,
    /// The content of the file.
    saved: Mutex<PodRecord>,
    /// Held by the thread that changes the file, which can outlive the task that began the change.
    /// It is true once the file was removed for good.
    is_removed: Mutex<bool>,
}

impl RecordStore {
    /// Reads all records. For one that is damaged, the pod's reported status has to do. A newer one
    /// is an error, because it would be overwritten.
    pub(crate) fn open(root: &Path) -> io::Result<Self> {
        let directory = root.join("records");
        if let Err(e) = ensure_directory(&directory) {
            // Only an agent that runs can free a full disk. Each write tries again.
            tracing::warn!("cannot create {}: {e}", directory.display());
            return Ok(Self::new(Arc::new(Directory(directory)), Vec::new()));
        }

        let mut records = Vec::new();
        for file in fs::read_dir(&directory)? {
            let file = file?;
            if !is_record(&file.path()) {
                continue;
            }
            if file
                .path()
                .extension()
                .is_some_and(|extension| extension == "new")
            {
                // An interrupted write left it.
                if let Err(e) = fs::remove_file(file.path()) {
                    tracing::warn!("cannot remove {}: {e}", file.path().display());
                }
                continue;
            }

            luthier_env::refuse_newer_format(&file.path(), HEADER)?;
            let uid = file.file_name().to_string_lossy().into_owned();
            let saved = read(&file.path()).unwrap_or_else(|e| {
                tracing::warn!(
                    pod = uid,
                    "cannot read the pod's record, using its status: {e}"
                );
                PodRecord::default()
            });

            records.push((uid, saved));
        }
        Ok(Self::new(Arc::new(Directory(directory)), records))
    }

    /// Creates a store from the records that `disk` has, by pod UID.
    pub(crate) fn new(disk: Arc<dyn RecordDisk>, records: Vec<(String, PodRecord)>) -> Self {
        let mut entries = BTreeMap::new();
        for (uid, saved) in records {
            // No controller replaces a static pod, so it runs again after a shutdown or eviction.
            let mut current = saved.clone();
            if is_static_uid(&uid) && current.life.end_cause().is_some() {
                current.life = Life::Active;
            }
            let entry = Entry {
                current: Mutex::new(current),
                saved: Mutex::new(saved),
                ..Entry::default()
            };
            entries.insert(uid, Arc::new(entry));
        }
        Self {
            disk: Some(disk),
            entries: Mutex::new(entries),
        }
    }

    pub(crate) fn uids(&self) -> Vec<String> {
        lock(&self.entries).keys().cloned().collect()
    }

    /// Returns a copy of a pod's record, which is empty for a new pod.
    pub(crate) fn get(&self, uid: &str) -> PodRecord {
        self.entry(uid)
            .map(|entry| lock(&entry.current).clone())
            .unwrap_or_default()
    }

    /// Returns why a pod ends, if it does.
    pub(crate) fn end_cause(&self, uid: &str) -> Option<EndCause> {
        let entry = self.entry(uid)?;
        lock(&entry.current).life.end_cause().cloned()
    }

    /// Changes a pod's record in memory.
    pub(crate) fn update<T>(&self, uid: &str, change: impl FnOnce(&mut PodRecord) -> T) -> T {
        let entry = self.entry(uid).unwrap_or_else(|| {
            let mut entries = lock(&self.entries);
            entries.entry(uid.to_owned()).or_default().clone()
        });
        change(&mut lock(&entry.current))
    }

    /// Writes a pod's record if it has changed. The future is safe to drop.
    pub(crate) async fn save(&self, env: &Env, pod: &Pod) -> io::Result<()> {
        let Some((disk, entry)) = self.file(uid_of(pod)) else {
            return Ok(());
        };
        let record = lock(&entry.current).to_saved();
        if record == *lock(&entry.saved) {
            return Ok(());
        }

        let must_sync = record.must_survive_power_cut(pod);
        let uid = uid_of(pod).to_owned();
        let written = env.blocking(move || entry.write(&*disk, &uid, must_sync));
        written.await.map_err(io::Error::other)?
    }

    /// Removes a pod's file. It is not written again until the pod is [forgotten](Self::forget).
    pub(crate) async fn remove_file(&self, env: &Env, uid: &str) -> io::Result<()> {
        let Some((disk, entry)) = self.file(uid) else {
            return Ok(());
        };
        let uid = uid.to_owned();
        let removed = env.blocking(move || {
            *lock(&entry.is_removed) = true;
            disk.remove(&uid)
        });
        removed.await.map_err(io::Error::other)?
    }

    pub(crate) fn forget(&self, uid: &str) {
        lock(&self.entries).remove(uid);
    }

    fn entry(&self, uid: &str) -> Option<Arc<Entry>> {
        lock(&self.entries).get(uid).cloned()
    }

    fn file(&self, uid: &str) -> Option<(Arc<dyn RecordDisk>, Arc<Entry>)> {
        Some((self.disk.clone()?, self.entry(uid)?))
    }
}

impl Entry {
    fn write(&self, disk: &dyn RecordDisk, uid: &str, must_sync: bool) -> io::Result<()> {
        // The record is read under this lock, so an older one never replaces a newer one.
        let is_removed = lock(&self.is_removed);
        let record = lock(&self.current).to_saved();
        if *is_removed || record == *lock(&self.saved) {
            return Ok(());
        }

        disk.write(uid, &record, must_sync)?;
        *lock(&self.saved) = record;
        Ok(())
    }
}

/// A directory with one file for each record.
#[derive(Debug)]
struct Directory(PathBuf);

impl RecordDisk for Directory {
    fn write(&self, uid: &str, record: &PodRecord, must_sync: bool) -> io::Result<()> {
        ensure_directory(&self.0)?;
        let path = self.0.join(uid);
        let text = format!("{HEADER}{}", serde_json::to_string(record)?);
        if must_sync {
            replace_file(&path, text.as_bytes())?;
        } else {
            replace_file_unsynced(&path, text.as_bytes())?;
        }
        Ok(())
    }

    fn remove(&self, uid: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(uid)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

/// Returns whether a file has the name or the magic of a record, and so is not the user's.
fn is_record(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let uid = name.trim_end_matches(".new");
    if uid.ends_with(".luthier") || luthier_fstree::is_generated_name(uid) {
        return true;
    }

    let magic = HEADER.split(' ').next().unwrap_or(HEADER).as_bytes();
    let mut start = vec![0; magic.len()];
    path.is_file()
        && fs::File::open(path)
            .and_then(|mut file| io::Read::read_exact(&mut file, &mut start))
            .is_ok()
        && start == magic
}

/// Creates a missing directory so that it survives a power cut.
fn ensure_directory(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    fs::File::open(directory.join(".."))?.sync_all()
}

fn read(path: &Path) -> io::Result<PodRecord> {
    let text = fs::read_to_string(path)?;
    match text.strip_prefix(HEADER) {
        Some(json) => Ok(serde_json::from_str(json)?),
        // A power cut can leave this of a file that was not synced.
        None if text.is_empty() => Ok(PodRecord::default()),
        None => Err(io::Error::other("it is damaged or of a newer version")),
    }
}
