//! The extended attributes of an image's files.

use luthier_fstree::attributes::list;
pub(crate) use luthier_fstree::attributes::{get, set};
use std::{ffi::CString, io, path::Path};

/// The attributes outside `user.` that belong to an image's files: capabilities and ACLs.
const SYSTEM_NAMES: [&[u8]; 3] = [
    b"security.capability",
    b"system.posix_acl_access",
    b"system.posix_acl_default",
];

/// Returns whether an image may set an attribute. Others steer overlayfs or the node's security
/// modules.
pub(crate) fn is_of_image(name: &[u8]) -> bool {
    name.starts_with(b"user.") && !name.starts_with(b"user.overlay.")
        || SYSTEM_NAMES.contains(&name)
}

/// Returns the names and values of a file's attributes that an image may set.
pub(crate) fn of_image(path: &Path) -> io::Result<Vec<(CString, Vec<u8>)>> {
    list(path, is_of_image)
}

/// Copies the attributes that an image may set.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    (of_image(from)?.iter()).try_for_each(|(name, value)| set(to, name, value))
}
