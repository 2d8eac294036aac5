//! The files of the images that no registry may have.

use super::{ContentStore, Lease};
use luthier_runtime::{Error, Result};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The files of the imported images in an [`ImageStore`](crate::ImageStore), for a backup. Their
/// layers stay until this is dropped.
#[derive(Debug)]
pub struct ImportedFiles {
    paths: Vec<PathBuf>,
    incomplete: Vec<String>,
    _lease: Option<Lease>,
}

impl ImportedFiles {
    /// Lists them in the store at `root`. Blocks.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn of(root: &Path) -> Result<Self> {
        let content = ContentStore {
            root: root.to_owned(),
        };
        Self::list(&content).map_err(|e| Error::failed("list", root.display().to_string(), e))
    }

    /// Returns files and directories, relative to the store. Copying them in this order, with
    /// owners, devices and extended attributes, adds the images to a store that is not in use.
    pub fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Returns the names of the images that are damaged, or have layers outside the store.
    pub fn incomplete(&self) -> &[String] {
        &self.incomplete
    }

    fn list(content: &ContentStore) -> io::Result<Self> {
        let catalog = content.catalog(content.lock(File::lock)?)?;
        let unreadable = catalog.damaged.iter().chain(&catalog.unknown);
        let unreadable = unreadable.filter(|(path, _)| has_name_of_record(path));
        let mut incomplete = Vec::from_iter(unreadable.map(|(path, _)| path.display().to_string()));
        let is_inside = |name: &String| {
            fs::symlink_metadata(content.root.join("layers").join(name))
                .is_ok_and(|found| found.is_dir())
        };

        let mut layers = BTreeSet::new();
        let mut records = Vec::new();
        for record in catalog
            .records
            .iter()
            .filter(|record| record.pinned != Some(false))
        {
            if record.layers.iter().all(is_inside) {
                layers.extend(record.layers.iter().cloned());
                let path = content.record_path(&record.id);
                records.push(Path::new("images").join(path.file_name().unwrap_or_default()));
            } else {
                incomplete.push(record.names.first().unwrap_or(&record.id).clone());
            }
        }

        let layers = Vec::from_iter(layers);
        // A full or read-only disk takes no lease, and must not prevent a backup.
        let lease = Lease::new(&content.ingest(), &layers).ok();
        let layers = layers.iter().map(|name| Path::new("layers").join(name));
        Ok(Self {
            paths: layers.chain(records).collect(),
            incomplete,
            _lease: lease,
        })
    }
}

/// Returns whether a file may be an image's record, and not a user's file or an interrupted write.
fn has_name_of_record(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.strip_suffix(".json")
        .is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
