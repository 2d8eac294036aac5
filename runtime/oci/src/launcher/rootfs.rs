//! The mounts that the shim prepares before libcontainer creates a container.
//!
//! They are made in a temporary copy of the node's mount namespace, from which the container's own
//! is copied. So the node never sees them, they end with the container, and each start sees the
//! node's current mounts whatever their propagation.

use super::{Bundle, Context};
use crate::{in_root::create_dir_in_root, overlay::stack};
use libcontainer::{
    oci_spec::runtime::{Mount, Spec},
    syscall::{
        linux::{AT_EMPTY_PATH, AT_RECURSIVE, MOVE_MOUNT_F_EMPTY_PATH, MountAttr},
        syscall::create_syscall,
    },
};
use luthier_runtime::IdRange;
use nix::{
    fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2},
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::stat::{Mode, umask},
};
use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::fs::{chown, fchown},
    },
    path::{Path, PathBuf},
};

/// The directory for the idmapped mounts of a container in a user namespace. The container's root
/// user is unprivileged on the node and must be able to reach them. Every node has this directory,
/// all users may enter it, and libcontainer needs nothing that it covers.
const STAGE: &str = "/dev/pts";
const NONE: Option<&str> = None;

/// A guard that keeps the process in another mount namespace, and returns to the previous one on
/// drop.
pub(super) struct MountNamespaceGuard {
    previous: File,
    umask: Mode,
}

impl MountNamespaceGuard {
    pub(super) fn begin() -> io::Result<Self> {
        let guard = Self {
            previous: File::open("/proc/self/ns/mnt")?,
            // Mount points must be accessible to every user, whatever the agent's umask is
            umask: umask(Mode::from_bits_truncate(0o022)),
        };
        unshare(CloneFlags::CLONE_NEWNS)?;
        // The node's later mounts propagate into this namespace, but not the reverse
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        Ok(guard)
    }

    /// Enters an existing namespace instead of a new one.
    pub(super) fn enter(namespace: &File) -> io::Result<Self> {
        let guard = Self {
            previous: File::open("/proc/self/ns/mnt")?,
            umask: umask(Mode::from_bits_truncate(0o022)),
        };
        switch_to(namespace)?;
        Ok(guard)
    }
}

impl Drop for MountNamespaceGuard {
    fn drop(&mut self) {
        umask(self.umask);
        if let Err(e) = switch_to(&self.previous) {
            eprintln!("cannot return to the node's mount namespace: {e}");
        }
    }
}

fn switch_to(namespace: &File) -> nix::Result<()> {
    // libcontainer waits for a hook on a thread, which may not have ended yet. setns fails while
    // another thread shares the root directory.
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)
}

/// The pod's `/dev/shm`, kept in a mount namespace without processes.
#[derive(Debug)]
pub(super) struct SharedMemory {
    namespace: File,
    path: PathBuf,
}

impl SharedMemory {
    pub(super) fn create(bundle: &Bundle) -> io::Result<Self> {
        let path = bundle.pod.join("shm");
        fs::create_dir_all(&path)?;
        let _namespace = MountNamespaceGuard::begin()?;
        if bundle.host_ipc {
            mount(Some("/dev/shm"), &path, NONE, MsFlags::MS_BIND, NONE)?;
        } else {
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV;
            let options = Some("mode=1777,size=64m");
            mount(Some("shm"), &path, Some("tmpfs"), flags, options)?;
        }
        // Otherwise each later mount on the node would propagate to one more namespace a pod
        super::mount_table::reduce_to([&*path])?;
        let namespace = File::open("/proc/self/ns/mnt")?;
        Ok(Self { namespace, path })
    }

    /// Mounts it at the pod's `shm` in the current mount namespace.
    pub(super) fn mount(&self) -> io::Result<()> {
        let current = File::open("/proc/self/ns/mnt")?;
        setns(&self.namespace, CloneFlags::CLONE_NEWNS)?;
        let tree = clone_tree(&self.path);
        setns(current, CloneFlags::CLONE_NEWNS)?;
        attach(&tree?, &self.path)
    }
}

/// Mounts the root file system of a container without a user namespace, and returns its path.
pub(super) fn mount_root(bundle: &Bundle) -> Result<PathBuf, String> {
    let root = bundle.own.join("root");
    if !bundle.layers.is_empty() {
        overlay(bundle, &bundle.content.join("layers"), &root).context("mount the image")?;
    }
    create_dir_in_root(&root, &bundle.working_dir).context(working_dir(bundle))?;
    Ok(root)
}

/// Mounts the root file system and the volumes so that the files of user `n` on disk belong to
/// user `n` of `namespace`. Points `spec` at those mounts, and returns the root's path.
pub(super) fn mount_idmapped(
    bundle: &Bundle,
    spec: &mut Spec,
    (namespace, ids): (BorrowedFd<'_>, IdRange),
) -> Result<PathBuf, String> {
    let idmapped = |path: &Path| {
        let tree = clone_tree(path).context(format_args!("mount {}", path.display()))?;
        idmap(&tree, namespace).context(format_args!(
            "a user namespace needs an idmapped mount of {}, which its file system refuses",
            path.display()
        ))?;
        Ok::<_, String>(tree)
    };
    let stage = Path::new(STAGE);
    let (root, layers) = (stage.join("root"), stage.join("layers"));
    let mut trees = vec![if bundle.layers.is_empty() {
        let copy = bundle.own.join("root");
        create_dir_in_root(&copy, &bundle.working_dir).context(working_dir(bundle))?;
        (idmapped(&copy)?, root.clone())
    } else {
        (idmapped(&bundle.content.join("layers"))?, layers.clone())
    }];
    for (i, mount) in spec.mounts_mut().iter_mut().flatten().enumerate() {
        // sysfs and cgroupfs cannot be idmapped, and stay the node's
        if let Some(source) = bind_source(mount).filter(|s| !s.starts_with("/sys")) {
            let staged = stage.join(i.to_string());
            trees.push((idmapped(source)?, staged.clone()));
            mount.set_source(Some(staged));
        }
    }
    let mount_all = || {
        let tmpfs = Some("tmpfs");
        mount(tmpfs, stage, tmpfs, MsFlags::empty(), Some("mode=755"))?;
        for (tree, at) in trees {
            let tree = File::from(tree);
            if tree.metadata()?.is_dir() {
                fs::create_dir(&at)?;
            } else {
                drop(File::create(&at)?);
            }
            attach(&tree, &at)?;
        }
        if !bundle.layers.is_empty() {
            // overlayfs writes as the node's root, so the upper layer has host IDs on disk
            let owner = Some(ids.first_host_id);
            chown(bundle.own.join("upper"), owner, owner)?;
            fs::create_dir(&root)?;
            overlay(bundle, &layers, &root)?;
            umount2(&layers, MntFlags::MNT_DETACH)?;
            create_owned(&root, &bundle.working_dir, owner)?;
        }
        io::Result::Ok(())
    };
    mount_all().context("mount the image and the volumes in the user namespace")?;
    let mut moved = spec.root().clone().unwrap_or_default();
    moved.set_path(root.clone());
    spec.set_root(Some(moved));
    Ok(root)
}

/// Creates the working directory if it lies in a writable volume.
///
/// If root may not enter it, as on NFS with `root_squash`, takes it out of `spec` and returns it.
/// libcontainer would fail where the container's user may succeed.
pub(super) fn prepare_working_dir_in_volume(
    bundle: &Bundle,
    spec: &mut Spec,
) -> Result<Option<PathBuf>, String> {
    let mounts = spec.mounts().as_deref().unwrap_or_default();
    let Some((mount, rest)) = innermost(mounts, &bundle.working_dir) else {
        return Ok(None);
    };
    let Some(source) = bind_source(mount) else {
        return Ok(None);
    };

    // The lookup of `.` needs the same permission as chdir
    match open_in(source, &rest.join(".")) {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
            spec.process_mut()
                .get_or_insert_default()
                .set_cwd("/".into());
            return Ok(Some(bundle.working_dir.clone()));
        }
        Err(_) if !is_read_only(mount) => {
            create_dir_in_root(source, rest).context(working_dir(bundle))?;
        }
        _ => {}
    }
    Ok(None)
}

/// Returns the last of `mounts` that covers `path`, and the rest of `path` below it.
pub(super) fn innermost<'a>(mounts: &'a [Mount], path: &'a Path) -> Option<(&'a Mount, &'a Path)> {
    let mut all = mounts.iter().rev();
    all.find_map(|m| Some((m, path.strip_prefix(m.destination()).ok()?)))
}

pub(super) fn bind_source(mount: &Mount) -> Option<&Path> {
    let is_bind = mount.typ().as_deref() == Some("bind");
    mount.source().as_deref().filter(|_| is_bind)
}

pub(super) fn is_read_only(mount: &Mount) -> bool {
    mount.options().iter().flatten().any(|o| o == "ro")
}

/// Resolves `path` as if `root` were the root directory. The result serves for metadata only.
pub(super) fn open_in(root: &Path, path: &Path) -> io::Result<File> {
    open_as(root, path, OFlag::O_PATH)
}

pub(super) fn open_as(root: &Path, path: &Path, flags: OFlag) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(flags | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let root = nix::fcntl::open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    Ok(openat2(root, &Path::new(".").join(path), how)?.into())
}

/// Creates a directory and its missing parents in `root`, for the user and group `owner`.
fn create_owned(root: &Path, path: &Path, owner: Option<u32>) -> io::Result<()> {
    let missing = path.ancestors().take_while(|p| open_in(root, p).is_err());
    let missing: Vec<_> = missing.collect();
    create_dir_in_root(root, path)?;
    for created in missing {
        fchown(open_as(root, created, OFlag::O_DIRECTORY)?, owner, owner)?;
    }
    Ok(())
}

fn working_dir(bundle: &Bundle) -> String {
    format!(
        "create the working directory {}",
        bundle.working_dir.display()
    )
}

/// Stacks the image's layers from the directory `layers` at `at`, below the container's own.
fn overlay(bundle: &Bundle, layers: &Path, at: &Path) -> io::Result<()> {
    let own = bundle.own.display();
    let options = format!(",upperdir={own}/upper,workdir={own}/work");
    let lower: Vec<_> = bundle.layers.iter().map(|name| layers.join(name)).collect();
    let mount_with = |options: &str| stack(&lower, options, MsFlags::empty(), at);
    // No container is started twice, so its layer need not survive a crash. Without `volatile`
    // (Linux 5.10), each container's exit syncs the node's whole file system.
    mount_with(&format!("{options},volatile")).or_else(|_| mount_with(&options))
}

/// Returns a detached copy of the mounts at and below `path`.
pub(super) fn clone_tree(path: &Path) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | AT_RECURSIVE;
    let tree = create_syscall().open_tree(AT_FDCWD.as_raw_fd(), path.to_str(), flags);
    tree.map_err(io::Error::other)
}

fn idmap(tree: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<()> {
    let attributes = MountAttr {
        attr_set: libc::MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: 0,
        userns_fd: namespace.as_raw_fd() as u64,
    };
    let (flags, size) = (AT_EMPTY_PATH | AT_RECURSIVE, size_of::<MountAttr>());
    create_syscall()
        .mount_setattr(tree.as_fd(), Path::new(""), flags, &attributes, size)
        .map_err(io::Error::other)
}

pub(super) fn attach(tree: &impl AsFd, at: &Path) -> io::Result<()> {
    let flags = MOVE_MOUNT_F_EMPTY_PATH;
    create_syscall()
        .move_mount(tree.as_fd(), None, AT_FDCWD, at.to_str(), flags)
        .map_err(io::Error::other)
}
