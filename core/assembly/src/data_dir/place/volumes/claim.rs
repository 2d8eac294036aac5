//! The claim of a node to a storage path, which its copies and restored backups must not share.
//!
//! Other nodes may share it, because their volumes have other names. Each leaves a file
//! `.luthier-<ID>` there with the path of its data directory. An earlier release left none, and is
//! recognized only while it or its pods run.

use super::{DEFAULT_ROOT, VolumeRoots, is_newly_restored};
use crate::{
    DataDir, Error,
    data_dir::{
        create_private_dir, explain,
        place::{
            is_same_file,
            record::Record,
            users::{Users, entries},
        },
        write_atomically,
    },
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const MARKER_PREFIX: &str = ".luthier-";
const MARKER_HEADER: &str = "luthier-storage 1\n";

impl VolumeRoots {
    /// Records the storage path of the starting node `node`, and returns the directory for its new
    /// volumes. That is the default one if another data directory of the same node has `wanted`.
    pub(crate) fn claim(
        data: &DataDir,
        node: &str,
        wanted: Option<&Path>,
    ) -> Result<PathBuf, Error> {
        let dir = data.path();
        let mut record = match Record::read(dir)? {
            Some(record) => record,
            None => Record::assumed(dir, data.id())?,
        };
        let mut root = dir.join(DEFAULT_ROOT);
        if is_newly_restored(dir) {
            record.is_derived = true;
            // Volumes that were not restored can be deleted only in a root that exists.
            create_private_dir(&root).map_err(|e| explain(&root, &e))?;
        }

        if let Some(wanted) = wanted {
            let wanted = std::path::absolute(wanted).map_err(|e| explain(wanted, &e))?;
            let stored = wanted.strip_prefix(dir).unwrap_or(&wanted).to_owned();
            let is_disk_gone = record.storage_paths.contains(&stored) && !wanted.exists();
            record.storage_paths.retain(|path| *path != stored);

            if let Some(twin) = twin_using(&wanted, dir, node) {
                warn!(
                    "the volumes in {} belong to the same node in {}, so this one keeps its own in \
                     {}. If it replaces that directory, stop its pods, rename it and restart",
                    wanted.display(),
                    twin.display(),
                    root.display()
                );
                record.is_derived = true;
            } else {
                if !is_disk_gone && let Err(error) = mark(&wanted, data) {
                    warn!("cannot mark the storage path as this node's: {error}");
                }
                record.storage_paths.insert(0, stored);
                root = wanted;
            }
        }

        match record.write_as_home(dir) {
            // A full disk stops only a node that could otherwise take another's volumes.
            Err(error) if !record.is_derived => warn!("cannot record the storage path: {error}"),
            written => written?,
        }
        Ok(root)
    }
}

fn mark(root: &Path, data: &DataDir) -> Result<(), Error> {
    // The default one can be nobody else's.
    if root == data.join(DEFAULT_ROOT) {
        return Ok(());
    }
    create_private_dir(root).map_err(|e| explain(root, &e))?;
    let marker = root.join(format!("{MARKER_PREFIX}{}", data.id()));
    write_atomically(
        &marker,
        &format!("{MARKER_HEADER}{}", data.path().display()),
    )
}

/// Returns another data directory of the same node and cluster that keeps its volumes in `root`.
fn twin_using(root: &Path, dir: &Path, node: &str) -> Option<PathBuf> {
    let authority = fs::read(dir.join("pki/authority.pem")).ok()?;
    let is_twin = |other: &PathBuf| {
        !is_same_file(other, dir)
            && fs::read(other.join("pki/authority.pem")).is_ok_and(|pem| pem == authority)
            && crate::machine::name_in(other) == node
    };
    let uses_root = |other: &PathBuf| match Record::read(other) {
        Ok(Some(_)) => VolumeRoots::of(other).is_ok_and(|roots| roots.contains(root)),
        _ => entries(root).next().is_some() && !entries(root).any(|it| marked(&it).is_some()),
    };

    let mut others = Vec::from_iter(entries(root).filter_map(|path| marked(&path)));
    others.extend(root.parent().map(Path::to_owned));
    others.extend(Users::survey().others(dir));
    others.into_iter().filter(is_twin).find(uses_root)
}

/// Returns the data directory that `file` names, if it is a marker.
fn marked(file: &Path) -> Option<PathBuf> {
    file.file_name()?.to_str()?.strip_prefix(MARKER_PREFIX)?;
    let text = fs::read_to_string(file).ok()?;
    text.strip_prefix(MARKER_HEADER).map(PathBuf::from)
}
