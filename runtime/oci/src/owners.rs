//! The owners of an image's files on a node that is only the root of a user namespace.
//!
//! A file whose owner does not exist there is given to root, as with podman's
//! `ignore_chown_errors`. Its layer is marked, so that it is unpacked again once the node has other
//! IDs.

use crate::attributes;
use luthier_runtime::MappedIds;
use std::{
    ffi::CStr,
    io::{self, ErrorKind},
    path::Path,
    sync::LazyLock,
};

/// The attribute of a layer's root that has the IDs with which some of its owners were lost.
const LOST_WITH: &CStr = c"user.luthier.ids";
const SET_USER_ID: u32 = 0o4000;
const SET_GROUP_ID: u32 = 0o2000;

/// Returns the IDs of the node's user namespace, or `None` on a node with the machine's root.
pub(crate) fn mapped_ids() -> Option<&'static MappedIds> {
    // A process with threads cannot change its user namespace, and a shim never does
    static IDS: LazyLock<Option<MappedIds>> = LazyLock::new(MappedIds::read);
    IDS.as_ref()
}

/// The owner and the permission bits of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ownership {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

impl Ownership {
    /// Replaces an ID that does not exist by 0. A program that was to run with that ID must not
    /// run with root's instead.
    pub(crate) fn within(mut self, ids: &MappedIds) -> Self {
        if !ids.has_user(self.uid) {
            self.uid = 0;
            self.mode &= !SET_USER_ID;
        }
        if !ids.has_group(self.gid) {
            self.gid = 0;
            self.mode &= !SET_GROUP_ID;
        }
        self
    }
}

/// Records that `layer` lacks owners which `ids` do not have.
pub(crate) fn mark_lost(layer: &Path, ids: &MappedIds) -> io::Result<()> {
    match attributes::set(layer, LOST_WITH, ids.to_string().as_bytes()) {
        Err(e) if e.kind() == ErrorKind::Unsupported => Ok(()),
        other => other,
    }
}

/// Returns whether `layer` lacks some of its owners.
pub(crate) fn has_lost(layer: &Path) -> bool {
    // A layer may be a link into another store
    attributes::get(&layer.join("."), LOST_WITH).is_ok()
}

/// Returns whether `layer` lost owners with other IDs than `ids`. A link to a layer never has.
pub(crate) fn is_outdated(layer: &Path, ids: &MappedIds) -> bool {
    attributes::get(layer, LOST_WITH).is_ok_and(|then| then != ids.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_id_becomes_root_and_loses_its_set_id_bit() {
        let ids = MappedIds::new("0 1000 100", "0 1000 100");
        let within = |uid, gid| {
            let mode = 0o6755;
            let kept = Ownership { uid, gid, mode }.within(&ids);
            (kept.uid, kept.gid, kept.mode)
        };
        assert_eq!(within(33, 34), (33, 34, 0o6755));
        assert_eq!(within(100, 34), (0, 34, 0o2755));
        assert_eq!(within(33, u32::MAX), (33, 0, 0o4755));
    }
}
