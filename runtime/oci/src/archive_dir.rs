//! The directory of image archives, which takes precedence over registries.

use crate::{
    content::ContentStore,
    error::{ImageError, ImageResult},
    import,
};
use luthier_runtime::ImageFailure;
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const EXTENSIONS: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];

/// The archives of a directory, as they were last imported. All methods block.
#[derive(Debug)]
pub(crate) struct ArchiveDir {
    path: PathBuf,
    content: ContentStore,
    /// The archives, in the order of their imports.
    archives: Vec<ArchiveState>,
}

#[derive(Debug)]
struct ArchiveState {
    path: PathBuf,
    version: Version,
    /// The image id of each name and repo digest, as of the last import that succeeded.
    provides: BTreeMap<String, String>,
    fault: Option<ImageError>,
}

/// Inode, length and ctime: `cp -p` and reproducible builds keep the mtime.
type Version = (u64, u64, i64, i64);

impl ArchiveDir {
    pub(crate) fn new(path: PathBuf, content: ContentStore) -> Self {
        Self {
            path,
            content,
            archives: Vec::new(),
        }
    }

    /// Imports the archives that are new or changed. A bad one is logged and affects no other.
    pub(crate) fn scan(&mut self) {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let present: BTreeMap<_, _> = entries
            .filter_map(|entry| Some((entry.path(), version(&entry.path())?)))
            .collect();
        (self.archives).retain(|archive| present.contains_key(&archive.path));
        for (path, version) in present {
            let current = |archive: &ArchiveState| {
                let no_space = |fault: &ImageError| fault.failure == ImageFailure::NoSpace;
                (&archive.path, archive.version) == (&path, version)
                    && !archive.fault.as_ref().is_some_and(no_space)
            };
            if !self.archives.iter().any(current) {
                self.import(path, version);
            }
        }
    }

    /// Returns the ID of the image that an archive provides under a name or repo digest, and
    /// imports it again if the store differs. Returns `None` if no archive provides it.
    pub(crate) fn pull(&mut self, key: &str) -> ImageResult<Option<String>> {
        self.scan();
        let Some(archive) = self.provider(key) else {
            return Ok(None);
        };
        let stored = self.content.find(key).ok().flatten().map(|r| r.id);
        if archive.fault.is_none() && stored.as_ref() != archive.provides.get(key) {
            self.import(archive.path.clone(), archive.version);
        }
        match self.provider(key) {
            Some(ArchiveState {
                fault: Some(fault), ..
            }) => Err(fault.clone()),
            archive => Ok(archive.and_then(|archive| archive.provides.get(key).cloned())),
        }
    }

    /// Returns the faults of the archives that could not be imported.
    pub(crate) fn faults(&self) -> impl Iterator<Item = &ImageError> {
        self.archives
            .iter()
            .filter_map(|archive| archive.fault.as_ref())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn provider(&self, key: &str) -> Option<&ArchiveState> {
        (self.archives.iter()).rfind(|archive| archive.provides.contains_key(key))
    }

    fn import(&mut self, path: PathBuf, version: Version) {
        let before = self
            .archives
            .iter()
            .position(|archive| archive.path == path);
        let before = before.map(|i| self.archives.remove(i).provides);
        let (provides, fault) = match import::file(&self.content, &path) {
            Ok(images) => {
                let mut provides = BTreeMap::new();
                for image in images {
                    let id = &image.record.id;
                    tracing::info!(archive = %path.display(), id, names = ?image.names, "imported");
                    let keys = image.names.iter().chain(&image.digests);
                    provides.extend(keys.map(|key| (key.clone(), id.clone())));
                }
                (provides, None)
            }
            Err(error) => {
                tracing::warn!(archive = %path.display(), %error, "cannot import an archive");
                let fault = error.context(path.display());
                (before.unwrap_or_default(), Some(fault))
            }
        };
        self.archives.push(ArchiveState {
            path,
            version,
            provides,
            fault,
        });
    }
}

fn version(path: &Path) -> Option<Version> {
    let name = path.to_string_lossy();
    let is_archive = EXTENSIONS.iter().any(|e| name.ends_with(e));
    let file = (fs::metadata(path).ok()).filter(|file| file.is_file() && is_archive)?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}
