//! Read-only mounts of images, for image volumes.
//!
//! A volume's layers are kept until its mount point is removed. Whether it is still mounted cannot
//! be seen from every process that shares the store.

use super::{ContentStore, Lease, Record};
use crate::{
    digest::{sha256, short},
    flatten, marks,
    merged::Directory,
    overlay,
    owners::mapped_ids,
};
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::statvfs::{FsFlags, statvfs},
};
use std::{
    fs::{self, File},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
};

const FLAGS: MsFlags = MsFlags::MS_RDONLY
    .union(MsFlags::MS_NODEV)
    .union(MsFlags::MS_NOSUID);
const NONE: Option<&str> = None;

impl ContentStore {
    /// Returns whether something is mounted at `target`.
    pub(crate) fn is_mounted(target: &Path) -> io::Result<bool> {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
        match openat2(
            File::open(target)?,
            "..",
            how.resolve(ResolveFlag::RESOLVE_NO_XDEV),
        ) {
            Err(Errno::EXDEV) => Ok(true),
            other => Ok(other.map(|_| false)?),
        }
    }

    /// Mounts an image at `target`. `lease` pins its layers. Without `overlay` they are copied.
    pub(crate) fn mount(
        &self,
        image: &Record,
        lease: &Lease,
        target: &Path,
        overlay: bool,
    ) -> io::Result<()> {
        let target = target.canonicalize()?;
        let layers: Vec<_> = image.layers.iter().map(|name| self.layer(name)).collect();
        let overlay =
            overlay && !layers.is_empty() && layers.iter().all(|l| marks::is_stackable(l));
        let key = [
            &[u8::from(overlay)],
            image.id.as_bytes(),
            target.as_os_str().as_bytes(),
        ]
        .concat();
        let own = self.volumes().join(short(&sha256(&key)));
        let new = lease.path().join("volume");
        fs::create_dir_all(new.join("root"))?;
        fs::set_permissions(new.join("root"), fs::Permissions::from_mode(0o755))?;
        symlink(&target, new.join("target"))?;
        if !overlay {
            flatten::copy_content(&Directory::root(&layers), &new.join("root"))?;
        }
        fs::write(new.join("layers"), image.layers.join("\n"))?;
        // It is used again after a power cut
        super::sync_tree(&new)?;
        let _lock = self.lock(File::lock)?;
        if !own.exists() {
            #[expect(clippy::disallowed_methods, reason = "moves a directory")]
            fs::rename(new, &own)?;
        }
        if overlay {
            stack(&layers, own.join("root"), target)
        } else {
            bind_read_only(&own.join("root"), &target)
        }
    }

    pub(super) fn volumes(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// Returns the volumes whose mount point is gone, to be dropped. Needs the exclusive lock.
    pub(super) fn abandoned_volumes(&self) -> io::Result<Vec<Lease>> {
        let mut abandoned = Vec::new();
        for volume in fs::read_dir(self.volumes())? {
            let volume = volume?;
            let path = volume.path();
            if luthier_fstree::is_generated_name(volume.file_name())
                && matches!(fs::exists(path.join("target")), Ok(false))
            {
                abandoned.push(Lease::trash(&self.ingest(), &path)?);
            }
        }
        Ok(abandoned)
    }
}

/// Mounts `layers`, lowest first, over the directory `empty`: overlayfs needs at least two.
fn stack(layers: &[PathBuf], empty: PathBuf, target: PathBuf) -> io::Result<()> {
    let mut lower = Vec::new();
    for layer in layers.iter().rev().chain([&empty]) {
        // overlayfs rejects duplicates
        if !lower.contains(layer) {
            lower.push(layer.clone());
        }
    }

    // The mount changes the working directory, so it needs a thread that has its own
    let thread = std::thread::Builder::new().name("mount image".into());
    let mounted = thread.spawn(move || {
        unshare(CloneFlags::CLONE_FS)?;
        overlay::stack(&lower, "", FLAGS, &target)
    })?;
    let panicked = |_| io::Error::other("the thread that mounts the image panicked");
    mounted.join().map_err(panicked)?
}

fn bind_read_only(source: &Path, target: &Path) -> io::Result<()> {
    let mut flags = FLAGS | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
    // A remount in a user namespace must repeat the flags that the machine has set
    if mapped_ids().is_some() && statvfs(source)?.flags().contains(FsFlags::ST_NOEXEC) {
        flags |= MsFlags::MS_NOEXEC;
    }
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE)?;
    if let Err(e) = mount(NONE, target, NONE, flags, NONE) {
        umount2(target, MntFlags::MNT_DETACH)?;
        return Err(e.into());
    }
    Ok(())
}
