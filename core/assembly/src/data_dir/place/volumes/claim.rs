//! The claim of a node to a storage path, which its copies and restored backups must not share.
//!
//! Other nodes may share it, because their volumes have other names.

use super::{
    DEFAULT_ROOT, VolumeRoots, disk, marker,
    originals::{is_of_same_cluster, is_older},
};
use crate::{
    DataDir, Error,
    data_dir::{
        create_private_dir, explain,
        node_name::name_in,
        place::{
            RETIREMENT,
            record::Record,
            renamed::renamed_from,
            users::{Users, entries},
        },
        write_atomically,
    },
};
use std::path::{Path, PathBuf};

impl VolumeRoots {
    /// Records the storage path of the starting node `node`, and returns the directory for its new
    /// volumes. That is the default one if another data directory of the same node has `wanted`.
    pub(crate) fn claim(
        data: &DataDir,
        node: &str,
        wanted: Option<&Path>,
    ) -> Result<PathBuf, Error> {
        let dir = data.path();
        let mut record = Record::of(data)?;
        let mut root = dir.join(DEFAULT_ROOT);

        if let Some(wanted) = wanted {
            let wanted = std::path::absolute(wanted).map_err(|e| explain(wanted, &e))?;
            let stored = wanted.strip_prefix(dir).unwrap_or(&wanted).to_owned();
            let is_new = !record.storage_paths.contains(&stored);
            record.storage_paths.retain(|path| *path != stored);

            let twins = twins_using(&wanted, dir, node);
            if let Some(twin) = twins.iter().find(|twin| is_new || is_older(twin, &record)) {
                warn!(
                    "the volumes in {} belong to the same node in {}, so this one keeps its own in \
                     {}. If it replaces that directory, stop its pods, {RETIREMENT} and restart",
                    wanted.display(),
                    twin.display(),
                    root.display()
                );
                if record.derived_at.is_none() {
                    record.derive(dir)?;
                }
            } else {
                record.storage_paths.insert(0, stored);
                root = wanted;
            }
        }

        if record.derived_at.is_some() && dir.join(DEFAULT_ROOT).symlink_metadata().is_err() {
            // Volumes that did not come along can be deleted only in a root that exists.
            create_private_dir(&dir.join(DEFAULT_ROOT)).map_err(|e| explain(dir, &e))?;
        }
        // Pods without a claim can run all the same.
        if let Err(error) = disk::check(&mut record, dir, &root).and_then(|()| mark(&root, data)) {
            warn!("cannot prepare the storage path: {error}");
        }
        match record.write(dir) {
            // A full disk stops only a node that could otherwise take another's volumes.
            Err(error) if record.derived_at.is_none() => {
                warn!("cannot record the storage path: {error}");
            }
            written => written?,
        }
        Ok(root)
    }
}

fn mark(root: &Path, data: &DataDir) -> Result<(), Error> {
    // Its path names the data directory already.
    if root.starts_with(data.path()) {
        return Ok(());
    }
    create_private_dir(root).map_err(|e| explain(root, &e))?;
    let file = root.join(format!("{}{}", marker::PREFIX, data.id()));
    let text = format!("{}{}", marker::HEADER, data.path().display());
    write_atomically(&file, &text)
}

/// Returns the other data directories of the same node and cluster that keep volumes in `root`.
fn twins_using(root: &Path, dir: &Path, node: &str) -> Vec<PathBuf> {
    let mut others = marker::users(root);
    let is_of_earlier_release = others.is_empty() && entries(root).next().is_some();
    let uses_root = |other: &Path| match Record::read(other) {
        Ok(Some(_)) => VolumeRoots::of(other).is_ok_and(|roots| roots.contains(root)),
        _ => is_of_earlier_release,
    };

    let renamed = Vec::from_iter(others.iter().flat_map(|old| renamed_from(old, dir)));
    others.extend(renamed);
    others.extend(root.ancestors().map(Path::to_owned));
    others.extend(Users::survey().others(dir));
    others.retain(|other| {
        is_of_same_cluster(other, dir) && name_in(other) == node && uses_root(other)
    });
    others
}
