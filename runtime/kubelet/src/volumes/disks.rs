//! The `local` volumes that are a whole mounted disk.
//!
//! Without its disk such a volume's path still exists, as an empty directory in which a database
//! would start anew. So `<root>/disks/<PersistentVolume>` records that the path was a mount point,
//! for later pods and boots. A volume without that file is not known to have had a disk.

use super::record;
use luthier_fstree::MountTable;
use serde_json::{Value, json};
use std::{fs, io, path::Path};

const DISKS: &str = "disks";
/// Leaves room for the suffix of a temporary file.
const MAX_NAME_CHARS: usize = 250;

/// Records that the PersistentVolume with this name and UID has a disk at `path`, if it has. Blocks.
///
/// # Errors
/// It had one, and only the empty mount point is left.
pub(super) fn check(root: &Path, name: &str, uid: &str, path: &Path) -> io::Result<()> {
    let file = root
        .join(DISKS)
        .join(String::from_iter(name.chars().take(MAX_NAME_CHARS)));
    let disk = json!({"uid": uid, "path": path});
    let is_recorded =
        record::read_optional::<Value>(&file).map(|found| found.as_ref() == Some(&disk));

    // First, because reading the directory triggers an automount.
    let is_empty = is_empty(path)?;
    if MountTable::read()?.at(&fs::canonicalize(path)?).is_some() {
        return match is_recorded {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => record::write(&file, &disk),
        };
    }
    if is_empty && is_recorded? {
        return Err(io::Error::other(format!(
            "the disk at {} is not mounted; mount it, or remove {} to start with an empty volume",
            path.display(),
            file.display()
        )));
    }
    Ok(())
}

/// Returns whether a directory is known to be empty. An agent without root cannot list every one.
pub(super) fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        other => Ok(other?.next().is_none()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_mount_point_is_refused_only_while_it_is_empty_and_of_the_same_volume() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let point = root.join("point");
        fs::create_dir(&point).unwrap();
        check(root, "pv", "1", &point).unwrap();

        record::write(&root.join("disks/pv"), &json!({"uid": "1", "path": point})).unwrap();
        let error = check(root, "pv", "1", &point).unwrap_err();
        assert!(error.to_string().contains("is not mounted"), "{error}");
        check(root, "pv", "2", &point).unwrap();

        fs::write(point.join("restored"), "").unwrap();
        check(root, "pv", "1", &point).unwrap();
    }
}
