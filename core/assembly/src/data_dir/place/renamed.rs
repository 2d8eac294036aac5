//! The search for an idle original under another name.
//!
//! The kernel knows nothing of an idle directory, so only the folder of its old path is searched.

use super::{is_same_file, record::Record};
use luthier_fstree::readable_entries;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The end of the name of a directory that its user will not start again.
const RETIRED_SUFFIX: &[u8] = b"retired";

/// Returns the directories beside `old` that once had that path, other than `own`. There are none
/// if `own` has the path now, as after a recovery in place.
pub(super) fn renamed_from(old: &Path, own: &Path) -> Vec<PathBuf> {
    let Some(folder) = old.parent().filter(|_| !is_same_file(old, own)) else {
        return Vec::new();
    };
    let own_user = fs::metadata(own).map_or(0, |found| found.uid());

    let mut found = Vec::from_iter(readable_entries(folder));
    found.retain(|dir| {
        // Any user can write a record with another's path.
        let is_trusted = dir
            .symlink_metadata()
            .is_ok_and(|it| it.is_dir() && [0, own_user].contains(&it.uid()));
        let is_retired = dir.as_os_str().as_encoded_bytes().ends_with(RETIRED_SUFFIX);
        is_trusted && !is_retired && dir != old && !is_same_file(dir, own) && was_at(dir, old)
    });
    found
}

fn was_at(dir: &Path, old: &Path) -> bool {
    let Ok(Some(record)) = Record::read(dir) else {
        return false;
    };
    // The former paths of a copy include its original's.
    let has_moved_on = record.derived_at.is_none() && record.former_paths.contains(old);
    record.place.has_inode_of(dir) && (record.place.path() == old || has_moved_on)
}
