//! The parts of volume mounts that libcontainer cannot do. None of its mounts propagates to the
//! node, and it resolves a mount point inside another volume through links that a running container
//! can change.

use super::{
    Context, diagnosis,
    rootfs::{
        MountNamespaceGuard, attach, bind_source, clone_tree, is_read_only, open_as, open_in,
    },
};
use crate::in_root::create_dir_in_root;
use libcontainer::{
    oci_spec::runtime::{Mount, Spec},
    syscall::{
        linux::{AT_EMPTY_PATH, AT_RECURSIVE, MountAttr},
        syscall::create_syscall,
    },
};
use luthier_fstree::MountTable;
use nix::{
    errno::Errno,
    fcntl::OFlag,
    libc,
    mount::{MntFlags, umount2},
    sys::stat::{Mode, SFlag, mknodat},
};
use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

/// Mounts each volume that lies inside another into a copy of that one, in the directory `stage`,
/// and leaves only the outer ones in `spec`. So no link in a volume leads a mount out of it.
/// Volumes that are recursively read-only are copied too, to keep the node's later mounts out.
///
/// Returns whether `spec` was changed. The caller must be in a [`MountNamespaceGuard`].
pub(super) fn assemble(spec: &mut Spec, stage: &Path) -> Result<bool, String> {
    let all = spec.mounts().clone().unwrap_or_default();
    let mut outer = Vec::<Mount>::new();
    let mut changed = false;
    for (i, mount) in all.iter().enumerate() {
        let mut mount = mount.clone();
        let Some(source) = bind_source(&mount).map(Path::to_owned) else {
            outer.push(mount);
            continue;
        };
        let target = mount.destination().clone();
        let fail = |e: io::Error| {
            let fault = diagnosis::nested_fault(&source, &target, &all[..i]);
            let why = fault.unwrap_or_else(|| e.to_string());
            format!("mount {} at {}: {why}", source.display(), target.display())
        };
        let mut covering = outer.iter_mut().enumerate();
        let parent = covering.rfind(|(_, other)| target.starts_with(other.destination()));
        // The container's cgroups do not exist yet, and no container can create links in sysfs
        let is_volume = |m: &Mount| bind_source(m).is_some_and(|s| !s.starts_with("/sys"));
        if let Some((number, parent)) = parent.filter(|(_, parent)| is_volume(parent)) {
            let root = copy_to_stage(parent, &stage.join(number.to_string())).map_err(fail)?;
            let rest = target.strip_prefix(parent.destination()).unwrap_or(&target);
            mount_inside(&root, rest, &mount).map_err(fail)?;
            changed = true;
            continue;
        }
        if has_option(&mount, "rro") && has_option(&mount, "rprivate") {
            copy_to_stage(&mut mount, &stage.join(outer.len().to_string())).map_err(fail)?;
            changed = true;
        }
        outer.push(mount);
    }
    spec.set_mounts(Some(outer));
    Ok(changed)
}

/// Mounts a volume at `at` and makes that its source, once. Returns `at`.
fn copy_to_stage(mount: &mut Mount, at: &Path) -> io::Result<PathBuf> {
    if bind_source(mount) != Some(at) {
        let tree = File::from(tree_of(mount)?);
        fs::create_dir_all(at.parent().unwrap_or(at))?;
        if tree.metadata()?.is_dir() {
            fs::create_dir(at)?;
        } else {
            drop(File::create_new(at)?);
        }
        attach(&tree, at)?;
        mount.set_source(Some(at.to_owned()));
        // The copy has these already, and libcontainer would apply them to the nested volumes too
        let options = mount.options().iter().flatten();
        let options = options.filter(|option| !matches!(option.as_str(), "rro" | "rprivate"));
        mount.set_options(Some(options.cloned().collect()));
    }
    Ok(at.to_owned())
}

/// Mounts a volume at `path`, which is resolved as if `root` were the root directory.
fn mount_inside(root: &Path, path: &Path, mount: &Mount) -> io::Result<()> {
    let tree = File::from(tree_of(mount)?);
    if open_in(root, path).is_err() {
        match (tree.metadata()?.is_dir(), path.parent(), path.file_name()) {
            (false, Some(parent), Some(name)) => {
                create_dir_in_root(root, parent)?;
                let parent = open_as(root, parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
                let mode = Mode::from_bits_truncate(0o644);
                match mknodat(parent, name, SFlag::S_IFREG, mode, 0) {
                    Ok(()) | Err(Errno::EEXIST) => {}
                    Err(e) => return Err(e.into()),
                }
            }
            _ => create_dir_in_root(root, path)?,
        }
    }
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    let point = open_in(root, path)?;
    create_syscall()
        .move_mount(tree.as_fd(), None, point.as_fd(), None, flags)
        .map_err(io::Error::other)
}

/// Returns a detached copy of a volume's source, made read-only and private according to its options.
pub(super) fn tree_of(mount: &Mount) -> io::Result<OwnedFd> {
    let tree = clone_tree(bind_source(mount).ok_or(io::ErrorKind::InvalidInput)?)?;
    let set = |flags, attr_set, propagation| {
        let attributes = MountAttr {
            attr_set,
            attr_clr: 0,
            propagation,
            userns_fd: 0,
        };
        let (flags, size) = (AT_EMPTY_PATH | flags, size_of::<MountAttr>());
        create_syscall()
            .mount_setattr(tree.as_fd(), Path::new(""), flags, &attributes, size)
            .map_err(io::Error::other)
    };
    if has_option(mount, "rprivate") {
        set(AT_RECURSIVE, 0, libc::MS_PRIVATE as _)?;
    }
    if has_option(mount, "rro") {
        set(AT_RECURSIVE, libc::MOUNT_ATTR_RDONLY, libc::MS_PRIVATE as _)?;
    } else if is_read_only(mount) {
        set(0, libc::MOUNT_ATTR_RDONLY, 0)?;
    }
    Ok(tree)
}

fn has_option(mount: &Mount, option: &str) -> bool {
    mount.options().iter().flatten().any(|o| o == option)
}

/// The volumes whose mounts propagate to the node.
pub(super) struct Bidirectional {
    mounts: Vec<Mount>,
    node_namespace: File,
}

impl Bidirectional {
    /// Finds and checks these volumes. The caller must be in the node's mount namespace.
    pub(super) fn open(spec: &Spec) -> Result<Self, String> {
        let mut mounts = spec.mounts().clone().unwrap_or_default();
        mounts.retain(|mount| has_option(mount, "rshared"));

        for source in mounts.iter().filter_map(bind_source) {
            let what = format!("mountPropagation of {}", source.display());
            if !is_on_shared_mount(source).context(&what)? {
                return Err(format!(
                    "{what}: it is not on a shared mount; see `mount --make-rshared`"
                ));
            }
        }
        Ok(Self {
            mounts,
            node_namespace: File::open("/proc/self/ns/mnt").context("open the mount namespace")?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.mounts.is_empty()
    }

    /// Replaces libcontainer's mounts in the container of `pid`, which only receive propagation,
    /// with peers of the node's.
    pub(super) fn mount(&self, pid: i32) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let container = File::open(format!("/proc/{pid}/ns/mnt"))?;

        // Left underneath, they would list each mount twice, and drivers count a device's mounts.
        // All go before the first peer is attached, so that no unmount can reach the node.
        let inside = MountNamespaceGuard::enter(&container)?;
        for mount in &self.mounts {
            umount2(mount.destination(), MntFlags::MNT_DETACH)?;
        }
        drop(inside);

        // As late as possible, because a detached copy may miss the node's new mounts
        let on_node = MountNamespaceGuard::enter(&self.node_namespace)?;
        let trees: Vec<_> = self.mounts.iter().map(tree_of).collect::<io::Result<_>>()?;
        drop(on_node);

        let _inside = MountNamespaceGuard::enter(&container)?;
        for (tree, mount) in trees.iter().zip(&self.mounts) {
            attach(tree, mount.destination())?;
        }
        Ok(())
    }
}

fn is_on_shared_mount(path: &Path) -> io::Result<bool> {
    let file = nix::fcntl::open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    let id = id.and_then(|id| id.trim().parse::<u64>().ok());

    let table = MountTable::read()?;
    let own = table.mounts().iter().find(|mount| Some(mount.id) == id);
    Ok(own.is_some_and(|mount| mount.peer_group.is_some()))
}
