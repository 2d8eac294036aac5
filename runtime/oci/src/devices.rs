//! The device nodes that a container gets from the node.

use luthier_runtime::{Device, ErrorKind, cdi::DeviceNode};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The entries of `/dev` that each container gets separately, never from the node.
const PER_CONTAINER_ENTRIES: [&str; 12] = [
    "console", "fd", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "tty", "urandom",
    "zero",
];

/// Returns the nodes of a container's own `devices` and of its CDI devices. Of several at one path
/// the last counts.
pub(crate) fn requested(devices: &[Device], of_cdi: &[DeviceNode]) -> io::Result<Vec<DeviceNode>> {
    let mut all = Vec::new();
    for device in devices {
        let fail = |e| io::Error::other(format!("device {}: {e}", device.host_path.display()));
        all.extend(named(device).map_err(fail)?);
    }
    all.extend_from_slice(of_cdi);

    let mut nodes = Vec::<DeviceNode>::new();
    for node in all {
        nodes.retain(|other| other.path != node.path);
        nodes.push(node);
    }
    Ok(nodes)
}

/// Returns the node's devices for a privileged container, but for those at or below `taken`.
pub(crate) fn of_node<'a>(taken: impl Iterator<Item = &'a Path>) -> io::Result<Vec<DeviceNode>> {
    let dev = Path::new("/dev");
    let mut all = Vec::new();
    collect(dev, dev, &PER_CONTAINER_ENTRIES, &mut all)?;

    // libcontainer creates the nodes after the mounts, so one below a mount would land in it
    let taken = Vec::from_iter(taken.filter(|path| path.starts_with(dev) && *path != dev));
    all.retain(|node| !taken.iter().any(|path| node.path.starts_with(path)));
    Ok(all)
}

/// Rejects a device with limited access, for a node that has no device filter.
pub(crate) fn check_without_filter(nodes: &[DeviceNode]) -> Result<(), ErrorKind> {
    let is_open = |node: &&DeviceNode| node.access.contains('r') && node.access.contains('w');
    match nodes.iter().find(|node| node.kind != 'p' && !is_open(node)) {
        Some(node) => Err(ErrorKind::Unsupported(format!(
            "the device {} with the permissions {:?}: only the machine's root can keep a container \
             from reading or writing a device that it has",
            node.path.display(),
            node.access
        ))),
        None => Ok(()),
    }
}

/// Returns a file in the node's `/dev` that leads to the same device as `node`.
pub(crate) fn find_on_node(node: &DeviceNode) -> io::Result<PathBuf> {
    let dev = Path::new("/dev");
    let mut all = Vec::new();
    collect(dev, dev, &["mqueue", "shm"], &mut all)?;

    let numbers = |node: &DeviceNode| (node.kind, node.major, node.minor);
    let same = all.into_iter().find(|own| numbers(own) == numbers(node));
    same.map(|own| own.path).ok_or_else(|| {
        io::Error::other(format!(
            "the node's /dev has no device {} {}:{}, and only the machine's root can create one",
            node.kind, node.major, node.minor
        ))
    })
}

/// Returns the node of a device. A directory stands for the devices in it.
fn named(device: &Device) -> io::Result<Vec<DeviceNode>> {
    let target = Path::new("/").join(&device.container_path);
    let metadata = fs::metadata(&device.host_path)?;
    let mut nodes = Vec::from_iter(DeviceNode::like(&target, &metadata));
    if metadata.is_dir() {
        collect(&device.host_path, &target, &[], &mut nodes)?;
    }
    if nodes.is_empty() {
        return Err(io::Error::other("not a device node"));
    }

    for node in &mut nodes {
        node.mode = 0o666;
        node.uid = 0;
        node.gid = 0;
        node.access.clone_from(&device.permissions);
    }
    Ok(nodes)
}

/// Adds the devices in `dir` and below at the same places in `target`, but for its entries in
/// `skip`. Links are not followed, and hidden directories hold the state of other container
/// managers.
fn collect(
    dir: &Path,
    target: &Path,
    skip: &[&str],
    nodes: &mut Vec<DeviceNode>,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_str();
        if name.is_none_or(|name| skip.contains(&name) || name.starts_with('.')) {
            continue;
        }

        let target = target.join(entry.file_name());
        let added = entry.metadata().and_then(|metadata| {
            if metadata.is_dir() {
                return collect(&entry.path(), &target, &[], nodes);
            }
            nodes.extend(DeviceNode::like(&target, &metadata));
            Ok(())
        });
        match added {
            // It was unplugged meanwhile
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            // The user of a node without root may not enter it
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
            other => other?,
        }
    }
    Ok(())
}
