//! The device nodes and mounts that the shim makes on a tmpfs, from where they enter a container as
//! volumes.
//!
//! A block volume may be at any path, but libcontainer creates nodes safely only in `/dev`. As
//! volumes, nodes and CDI's mounts get the checks of links, the nesting and the idmapping of any
//! other.

use crate::{devices, owners::mapped_ids, paths::is_dev_of_node};
use luthier_runtime::{
    Mount, PrepareContext,
    cdi::{self, DeviceNode},
};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The links and the mounts, other than volumes, that every container has in `/dev`.
const EXITS_OF_DEV: [&str; 7] = ["fd", "kcore", "mqueue", "pts", "stderr", "stdin", "stdout"];

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Staged {
    /// The mount point of the tmpfs.
    directory: PathBuf,
    pub(crate) nodes: Vec<DeviceNode>,
    mounts: Vec<cdi::Mount>,
}

impl Staged {
    pub(crate) fn new(p: &PrepareContext<'_>, mounts: Vec<cdi::Mount>) -> Self {
        Self {
            directory: p.dir.join("devices"),
            nodes: Vec::new(),
            mounts,
        }
    }

    /// Takes those of `nodes` that libcontainer must not create, and returns whether it took any.
    /// The targets of `volumes` are resolved.
    pub(crate) fn take_nodes(
        &mut self,
        p: &PrepareContext<'_>,
        nodes: &mut Vec<DeviceNode>,
        volumes: &[Mount],
    ) -> io::Result<bool> {
        let is_dev = |m: &Mount| is_dev_of_node(&m.host_path, &m.container_path);
        if volumes.iter().any(is_dev) {
            nodes.iter().try_for_each(check_in_dev_of_node)?;
        }

        // In a user namespace libcontainer would bind whatever the node has at the same path
        let is_in_namespace = p.sandbox.user_namespace.is_some() || mapped_ids().is_some();
        let is_staged =
            |node: &mut DeviceNode| is_in_namespace || !is_on_own_dev(&node.path, volumes);
        let before = self.nodes.len();
        self.nodes.extend(nodes.extract_if(.., is_staged));
        Ok(self.nodes.len() > before)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.mounts.is_empty()
    }

    /// Returns the volumes, whose sources exist after [`create`](Self::create).
    pub(crate) fn volumes(&self) -> Vec<Mount> {
        let mounts = self.mounts.iter().enumerate();
        let mounts = mounts.map(|(i, mount)| mount.as_volume(self.source("mount", i)));
        let nodes = self.nodes.iter().enumerate();
        let nodes = nodes.map(|(i, node)| Mount::new(self.source("node", i), &node.path));
        mounts.chain(nodes).collect()
    }

    /// Makes the nodes and the mounts. The caller must be in a temporary mount namespace.
    pub(crate) fn create(&self) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(&self.directory)?;
        let tmpfs = Some("tmpfs");
        let flags = MsFlags::MS_NOSUID;
        mount(tmpfs, &self.directory, tmpfs, flags, Some("mode=755"))?;

        let fail = |path: &Path, e: io::Error| io::Error::other(format!("{}: {e}", path.display()));
        for (i, node) in self.nodes.iter().enumerate() {
            let created = create_or_bind(node, &self.source("node", i));
            created.map_err(|e| fail(&node.path, e))?;
        }
        for (i, mount) in self.mounts.iter().enumerate() {
            let mounted = mount.mount_at(&self.source("mount", i));
            mounted.map_err(|e| fail(mount.target(), e))?;
        }
        Ok(())
    }

    fn source(&self, kind: &str, number: usize) -> PathBuf {
        self.directory.join(format!("{kind}-{number}"))
    }
}

/// Creates a node at `at`. The root of a user namespace can create no device, and binds the node's.
fn create_or_bind(node: &DeviceNode, at: &Path) -> io::Result<()> {
    if mapped_ids().is_none() || node.kind == 'p' {
        return node.create(at);
    }
    let source = devices::find_on_node(node)?;
    fs::File::create_new(at)?;
    let none = None::<&str>;
    Ok(mount(Some(&source), at, none, MsFlags::MS_BIND, none)?)
}

/// Returns whether `path` is certain to stay on the container's fresh `/dev`. libcontainer creates
/// a node after the mounts and follows links, so any other could outlast the container in a volume.
fn is_on_own_dev(path: &Path, volumes: &[Mount]) -> bool {
    let Ok(rest) = path.strip_prefix("/dev") else {
        return false;
    };
    let mut targets = volumes.iter().map(|volume| &volume.container_path);

    !rest.iter().any(|part| part == "..")
        && !EXITS_OF_DEV.iter().any(|name| rest.starts_with(name))
        && !targets.any(|target| target != Path::new("/dev") && path.starts_with(target))
}

/// Rejects a device that the node's `/dev` would hide. It cannot be added there without changing
/// the node.
fn check_in_dev_of_node(node: &DeviceNode) -> io::Result<()> {
    let is_present = || fs::metadata(&node.path).is_ok_and(|file| node.is_same_device(&file));
    if !node.path.starts_with("/dev") || is_present() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the device {} is not at that path in the node's /dev, which is mounted at /dev; use a \
         path outside /dev",
        node.path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libcontainer_gets_no_path_that_can_leave_dev() {
        let volumes = [Mount::new("/dev", "/dev"), Mount::new("/data", "/dev/v")];
        for path in ["/dev/xvda", "/dev/dri/card0", "/dev/fd0", "/dev/vda"] {
            assert!(is_on_own_dev(Path::new(path), &volumes), "{path}");
        }
        for path in ["/x", "/dev/v/x", "/dev/../x", "/dev/fd/3/x", "/dev/stdout"] {
            assert!(!is_on_own_dev(Path::new(path), &volumes), "{path}");
        }
    }
}
