//! How an unpacked layer marks what it hides in the layers below it.
//!
//! A whiteout takes the place of the entry that it hides. An opaque directory hides all entries of
//! the directories at its path. Readers understand every form, because a data directory can move to
//! another file system.
//!
//! A layer that was unpacked where overlayfs cannot be used marks deleted files with symbolic
//! links. After such a move, its image is still copied for each container until it is pulled again.

use crate::{attributes, owners::mapped_ids};
use nix::sys::stat::{Mode, SFlag, mknod};
use std::{
    ffi::CStr,
    fs::{self, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::{FileTypeExt, MetadataExt, symlink},
    path::Path,
};

/// The target of a symbolic link that is a whiteout. No image may have such a link.
pub(crate) const WHITEOUT_TARGET: &str = "/.luthier/whiteout";
/// The name of a whiteout that makes its directory opaque.
const OPAQUE_NAME: &str = ".luthier-opaque";
/// The name of a whiteout in the root of a layer that has marks which overlayfs would not obey.
const UNSTACKABLE_NAME: &str = ".luthier-unstackable";

/// A form of marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Marks {
    /// Those of overlayfs: a character device 0:0, and an attribute.
    Overlay,
    /// Symbolic links, which any file system can hold without privileges. overlayfs itself refuses
    /// to store its own marks. Layers with these must be copied, not stacked.
    Links,
}

impl Marks {
    /// Returns the best form that this process can create in the empty directory `root`.
    pub(crate) fn probe(root: &Path) -> io::Result<Self> {
        let scratch = root.join("probe");
        fs::create_dir(&scratch)?;
        let tried = (Self::Overlay.create_whiteout(root, &scratch.join("whiteout")))
            .and_then(|()| Self::Overlay.make_opaque(root, &scratch));
        luthier_fstree::remove(scratch)?;

        match tried {
            Ok(()) => Ok(Self::Overlay),
            Err(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Err(e)
            }
            Err(_) => Ok(Self::Links),
        }
    }

    /// Creates a whiteout at `path`, which is in `layer` and has no link in its parents.
    pub(crate) fn create_whiteout(self, layer: &Path, path: &Path) -> io::Result<()> {
        match self {
            Self::Overlay => Ok(mknod(path, SFlag::S_IFCHR, Mode::empty(), 0)?),
            Self::Links => {
                create_link_once(&layer.join(UNSTACKABLE_NAME))?;
                create_link_once(path)
            }
        }
    }

    /// Makes `directory` opaque, which is in `layer` and has no link in its path.
    pub(crate) fn make_opaque(self, layer: &Path, directory: &Path) -> io::Result<()> {
        match self {
            Self::Overlay => attributes::set(directory, opaque_attribute(), b"y"),
            Self::Links => self.create_whiteout(layer, &directory.join(OPAQUE_NAME)),
        }
    }
}

/// Returns whether the entry at `path` is a whiteout. `found` is its own metadata.
pub(crate) fn is_whiteout(path: &Path, found: &Metadata) -> bool {
    if found.is_symlink() {
        return fs::read_link(path).is_ok_and(|target| target == Path::new(WHITEOUT_TARGET));
    }
    found.file_type().is_char_device() && found.rdev() == 0
}

pub(crate) fn is_opaque(directory: &Path) -> bool {
    attributes::get(directory, opaque_attribute()).is_ok_and(|value| value == b"y")
        || has_whiteout(&directory.join(OPAQUE_NAME))
}

/// Returns whether overlayfs obeys all marks of a layer.
pub(crate) fn is_stackable(layer: &Path) -> bool {
    !has_whiteout(&layer.join(UNSTACKABLE_NAME))
}

/// Only the machine's root can read and write `trusted.` attributes.
fn opaque_attribute() -> &'static CStr {
    mapped_ids().map_or(c"trusted.overlay.opaque", |_| c"user.overlay.opaque")
}

fn has_whiteout(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink() && is_whiteout(path, &found))
}

fn create_link_once(path: &Path) -> io::Result<()> {
    if has_whiteout(path) {
        return Ok(());
    }
    symlink(WHITEOUT_TARGET, path)
}
