//! Lookups in a stack of unpacked layers, with the result that overlayfs would give.

use crate::attributes;
use std::{
    ffi::CStr,
    fs::{self, Metadata},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

/// The attribute of a directory that hides the directories of its name in lower layers.
pub(super) const OPAQUE: &CStr = c"trusted.overlay.opaque";

pub(super) fn is_opaque(directory: &Path) -> bool {
    attributes::get(directory, OPAQUE).is_some_and(|value| value == b"y")
}

/// Finds the file that is visible at a relative path without `..`. No symbolic link is followed.
/// `layers` are lowest first.
pub(crate) fn visible(layers: &[PathBuf], path: &Path) -> Option<(PathBuf, Metadata)> {
    for layer in layers.iter().rev() {
        let (mut at, mut opaque) = (layer.clone(), false);
        let mut parts = path.iter().peekable();
        while let Some(part) = parts.next() {
            at.push(part);
            let Ok(found) = fs::symlink_metadata(&at) else {
                break;
            };
            if parts.peek().is_none() {
                let whiteout = found.file_type().is_char_device() && found.rdev() == 0;
                return (!whiteout).then_some((at, found));
            }
            if !found.is_dir() {
                return None;
            }
            opaque |= is_opaque(&at);
        }
        if opaque {
            return None;
        }
    }
    None
}
