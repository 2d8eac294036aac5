//! The volumes that a container gets for its image's `VOLUME` paths, as from containerd's CRI
//! (`volumeMounts` and `WithVolumes` in `internal/cri`).
//!
//! Each is a directory beside the container's writable layer, and is removed with it. It starts as
//! a copy of what the image has at its path.

use crate::{
    flatten,
    merged::Entry,
    paths::{Layers, is_system_path},
};
use luthier_runtime::Mount;
use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The maximum number of `VOLUME` paths. Each is a mount.
const MAX_VOLUMES: usize = 256;

/// A volume that is still to be created.
#[derive(Debug)]
pub(crate) struct AnonymousVolume {
    /// Its directory on the node.
    directory: PathBuf,
    /// Its path in the container, without links.
    target: PathBuf,
    /// The image's directory at that path.
    content: Option<Entry>,
}

/// Returns the volumes for `paths` in the directory `parent`, outer ones first.
///
/// A path at or below one of `mounts`, whose targets are resolved, gets none: it would hide the
/// pod's data. Neither does one of the kernel's file systems, such as `/sys/fs/cgroup`.
pub(crate) fn plan<'a>(
    paths: impl ExactSizeIterator<Item = &'a String>,
    layers: &Layers,
    mounts: &[Mount],
    parent: &Path,
) -> io::Result<Vec<AnonymousVolume>> {
    if paths.len() > MAX_VOLUMES {
        let why = format!("the image has over {MAX_VOLUMES} VOLUME paths");
        return Err(io::Error::other(why));
    }

    let covered: Vec<_> = mounts.iter().map(|m| m.container_path.clone()).collect();
    let mut targets = BTreeSet::new();
    for path in paths {
        let target = layers.resolve_target(Path::new(path), &covered);
        let target = target.map_err(|e| fault(Path::new(path), e))?;
        if !is_system_path(&target) && !covered.iter().any(|mount| target.starts_with(mount)) {
            targets.insert(target);
        }
    }

    let mut volumes = Vec::new();
    for (number, target) in targets.into_iter().enumerate() {
        let content = layers.find(&target).map_err(|e| fault(&target, e))?;
        if (content.as_ref()).is_some_and(|entry| !entry.metadata.is_dir()) {
            return Err(fault(&target, io::ErrorKind::NotADirectory.into()));
        }
        volumes.push(AnonymousVolume {
            directory: parent.join(number.to_string()),
            target,
            content,
        });
    }
    Ok(volumes)
}

impl AnonymousVolume {
    pub(crate) fn mount(&self) -> Mount {
        Mount::new(&self.directory, &self.target)
    }

    /// Creates the directory with its first content. Blocks.
    pub(crate) fn create(&self) -> io::Result<()> {
        let create = || {
            fs::create_dir_all(&self.directory)?;
            let Some(entry) = &self.content else {
                return fs::set_permissions(&self.directory, Permissions::from_mode(0o755));
            };
            flatten::copy_content(&entry.content, &self.directory)?;
            flatten::copy_metadata(&entry.path, &entry.metadata, &self.directory)
        };
        create().map_err(|e| fault(&self.target, e))
    }
}

fn fault(path: &Path, e: io::Error) -> io::Error {
    let why = format!("the image's VOLUME {:.200}: {e}", path.to_string_lossy());
    io::Error::new(e.kind(), why)
}
