//! The node's `/dev` as a volume at `/dev`.
//!
//! libcontainer fills whatever is mounted at `/dev`, and would replace the node's `/dev/ptmx`. So
//! it gets its usual tmpfs, and the volume is mounted over that before the program starts.
//!
//! The container keeps its own `/dev/pts`, `/dev/ptmx`, `/dev/shm` and, with a terminal,
//! `/dev/console`. As with runc, the mount point `/dev/termination-log` stays on the node as an
//! empty file.

use super::{
    rootfs::{MountNamespaceGuard, attach, bind_source, clone_tree},
    volumes::tree_of,
};
use libcontainer::oci_spec::runtime::{Mount, Spec};
use std::{fs::File, io, os::fd::OwnedFd, path::Path};

const DEV: &str = "/dev";

/// The volume at `/dev`, as the pod asked for it.
pub(super) struct DevVolume(Mount);

/// The detached mounts of the volume, with the volumes that lie inside it.
pub(super) struct DevTree(OwnedFd);

impl DevVolume {
    /// Finds the volume in `spec`, and makes it writable there: the mount points of the volumes
    /// inside it, such as `/dev/termination-log`, may have to be created.
    pub(super) fn find(spec: &mut Spec) -> Option<Self> {
        let mut mounts = spec.mounts_mut().iter_mut().flatten();
        let mount = mounts.find(|mount| is_dev_volume(mount))?;
        let asked = mount.clone();

        let options = asked.options().iter().flatten();
        let writable = options.filter(|option| !matches!(option.as_str(), "ro" | "rro"));
        mount.set_options(Some(writable.cloned().collect()));
        Some(Self(asked))
    }

    /// Removes the volume from `spec`, after the volumes inside it were assembled.
    pub(super) fn take(mut self, spec: &mut Spec) -> io::Result<DevTree> {
        let mounts = spec.mounts_mut().get_or_insert_default();
        if let Some(position) = mounts.iter().position(is_dev_volume) {
            self.0.set_source(mounts.remove(position).source().clone());
        }
        tree_of(&self.0).map(DevTree)
    }
}

impl DevTree {
    /// Mounts it in the container of `pid`. The container keeps its own terminals.
    pub(super) fn mount(&self, pid: i32) -> io::Result<()> {
        let _inside = MountNamespaceGuard::enter(&File::open(format!("/proc/{pid}/ns/mnt"))?)?;
        let terminals = Path::new("/dev/pts");
        let own_terminals = clone_tree(terminals)?;
        let own_multiplexer = clone_tree(&terminals.join("ptmx"))?;
        let console = Path::new("/dev/console");
        let own_console = console.exists().then(|| clone_tree(console)).transpose()?;

        attach(&self.0, Path::new(DEV))?;
        attach(&own_terminals, terminals)?;

        // A container with a terminal has it as its console, and must not write to the node's
        if let Some(own) = own_console.filter(|_| console.exists()) {
            attach(&own, console)?;
        }

        // Where it is a link, it leads to the container's already
        let multiplexer = Path::new("/dev/ptmx");
        if multiplexer.is_symlink() {
            return Ok(());
        }
        attach(&own_multiplexer, multiplexer)
    }
}

fn is_dev_volume(mount: &Mount) -> bool {
    bind_source(mount).is_some() && mount.destination() == Path::new(DEV)
}
