//! The file tree of a stack of unpacked layers, as overlayfs would show it.

use crate::marks::{is_opaque, is_whiteout};
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::{self, Metadata},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// An entry that is visible in the tree.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The entry in the topmost layer that has it.
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
    /// Its content if it is a directory, and otherwise empty.
    pub(crate) content: Directory,
}

/// The directories of the layers that make up one directory of the tree, topmost first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory(Vec<PathBuf>);

impl Directory {
    /// Returns the root of `layers`, which are lowest first.
    pub(crate) fn root(layers: &[PathBuf]) -> Self {
        // A layer that occurs twice shows nothing more at its lower place
        let mut seen = BTreeSet::new();
        let distinct = layers.iter().rev().filter(|layer| seen.insert(*layer));
        Self(distinct.cloned().collect())
    }

    /// Returns its directory in each layer that contributes to it, topmost first.
    pub(crate) fn parts(&self) -> &[PathBuf] {
        &self.0
    }

    /// Finds the entry at a relative path without `..`. No symbolic link is followed.
    pub(crate) fn find(&self, path: &Path) -> io::Result<Option<Entry>> {
        let mut found = None::<Entry>;
        for name in path {
            let parent = found.as_ref().map_or(self, |parent| &parent.content);
            found = parent.child(name)?;
            if found.is_none() {
                break;
            }
        }
        Ok(found)
    }

    /// Returns the names in all its layers. Some may be hidden.
    pub(crate) fn names(&self) -> io::Result<BTreeSet<OsString>> {
        let mut names = BTreeSet::new();
        for directory in &self.0 {
            for entry in fs::read_dir(directory)? {
                names.insert(entry?.file_name());
            }
        }
        Ok(names)
    }

    pub(crate) fn child(&self, name: &OsStr) -> io::Result<Option<Entry>> {
        let mut topmost = None;
        let mut content = Self::default();

        for directory in &self.0 {
            let path = directory.join(name);
            let metadata = match fs::symlink_metadata(&path) {
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => {
                    continue;
                }
                other => other?,
            };
            if is_whiteout(&path, &metadata) {
                break;
            }

            let hides_the_rest = !metadata.is_dir() || is_opaque(&path);
            if metadata.is_dir() {
                content.0.push(path.clone());
            }
            topmost.get_or_insert((path, metadata));
            if hides_the_rest {
                break;
            }
        }

        Ok(topmost.map(|(path, metadata)| Entry {
            path,
            metadata,
            content,
        }))
    }
}
