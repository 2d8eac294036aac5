//! `.luthier-<ID>`: the file that names a data directory in a storage path outside it.
//!
//! An earlier release left none, and is recognized only while it or its pods run.

use crate::data_dir::place::users::entries;
use std::{
    fs,
    path::{Path, PathBuf},
};

pub(super) const PREFIX: &str = ".luthier-";
pub(super) const HEADER: &str = "luthier-storage 1\n";

/// Returns the data directories that have used the storage path `root`.
pub(super) fn users(root: &Path) -> Vec<PathBuf> {
    entries(root).filter_map(|file| read(&file)).collect()
}

/// Returns the data directory that `file` names, if it is a marker.
pub(super) fn read(file: &Path) -> Option<PathBuf> {
    file.file_name()?.to_str()?.strip_prefix(PREFIX)?;
    let text = fs::read_to_string(file).ok()?;
    text.strip_prefix(HEADER).map(PathBuf::from)
}
