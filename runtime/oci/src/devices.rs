//! The device nodes that a container gets from the node.

use luthier_runtime::{ContainerConfig, Device};
use std::{
    fs::{self, Metadata},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

/// The entries of `/dev` that each container gets separately, never from the node.
const PER_CONTAINER_ENTRIES: [&str; 12] = [
    "console", "fd", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "tty", "urandom",
    "zero",
];

/// A device node, as the runtime specification describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeviceNode {
    pub(crate) path: PathBuf,
    /// The device type: `c` (character) or `b` (block).
    pub(crate) kind: char,
    pub(crate) major: u64,
    pub(crate) minor: u64,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The cgroup device permissions: any of `rwm`.
    pub(crate) access: String,
}

impl DeviceNode {
    fn of(path: PathBuf, metadata: &Metadata) -> Option<Self> {
        let kind = match metadata.file_type() {
            t if t.is_char_device() => 'c',
            t if t.is_block_device() => 'b',
            _ => return None,
        };
        Some(Self {
            path,
            kind,
            major: nix::sys::stat::major(metadata.rdev()),
            minor: nix::sys::stat::minor(metadata.rdev()),
            mode: metadata.mode() & 0o777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            access: "rwm".into(),
        })
    }
}

/// Returns the devices that a container asks for, and all of the node's if it is privileged.
pub(crate) fn of(c: &ContainerConfig) -> io::Result<Vec<DeviceNode>> {
    let mut nodes = c
        .devices
        .iter()
        .map(named)
        .collect::<io::Result<Vec<_>>>()?;
    if c.privileged {
        let dev = Path::new("/dev");
        let mut all = Vec::new();
        collect(dev, &PER_CONTAINER_ENTRIES, &mut all)?;
        // libcontainer creates the nodes after the mounts, so one below a mount would land in it
        let mounted = c.mounts.iter().map(|m| &m.container_path);
        let taken = mounted.filter(|path| path.starts_with(dev) && *path != dev);
        let taken: Vec<_> = taken.chain(nodes.iter().map(|n| &n.path)).collect();
        all.retain(|node| !taken.iter().any(|path| node.path.starts_with(path)));
        nodes.extend(all);
    }
    Ok(nodes)
}

fn named(device: &Device) -> io::Result<DeviceNode> {
    let fail =
        |why: String| io::Error::other(format!("device {}: {why}", device.host_path.display()));
    let metadata = fs::metadata(&device.host_path).map_err(|e| fail(e.to_string()))?;
    let node = DeviceNode::of(device.container_path.clone(), &metadata);
    Ok(DeviceNode {
        mode: 0o666,
        uid: 0,
        gid: 0,
        access: device.permissions.clone(),
        ..node.ok_or_else(|| fail("not a device node".into()))?
    })
}

/// Adds the devices in `dir` and below, but for its entries in `skip`. Links are not followed, and
/// hidden directories hold the state of other container managers.
fn collect(dir: &Path, skip: &[&str], nodes: &mut Vec<DeviceNode>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_str();
        if name.is_none_or(|name| skip.contains(&name) || name.starts_with('.')) {
            continue;
        }
        let added = entry.metadata().and_then(|metadata| {
            nodes.extend(DeviceNode::of(entry.path(), &metadata));
            match metadata.is_dir() {
                true => collect(&entry.path(), &[], nodes),
                false => Ok(()),
            }
        });
        match added {
            // It was unplugged meanwhile
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}
