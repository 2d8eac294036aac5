//! Image volumes. Docker cannot mount an image on the host, so its files are exported from a
//! container that never starts. That works with every storage driver.

use super::Images;
use crate::record::{NAME_LABEL, OWNER_LABEL};
use bollard::{models::ContainerCreateBody, query_parameters::CreateContainerOptions};
use futures::{StreamExt, TryStreamExt};
use luthier_env::lock;
use luthier_fstree::MountTable;
use luthier_runtime::{Error, ErrorKind, ImageFailure, ImageService, Result};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// The unpacked images, each in a directory named by its ID.
#[derive(Debug)]
pub(crate) struct Volumes {
    directory: PathBuf,
    /// The names of the exports under way, which their containers and directories have too.
    exports: Mutex<BTreeSet<String>>,
    /// Held while a directory is mounted or removed.
    files: Mutex<()>,
}

/// An export under way. Once it is dropped, its container and directory count as left over.
struct Export(Arc<Volumes>, String);

impl Drop for Export {
    fn drop(&mut self) {
        lock(&self.0.exports).remove(&self.1);
    }
}

impl Images {
    pub(super) async fn mount_volume(&self, image: &str, target: &Path) -> Result<()> {
        let path = target.to_owned();
        if self
            .blocking("mount", image, move || is_mount_point(&path))
            .await?
        {
            return Ok(());
        }
        let absent = ErrorKind::Image(ImageFailure::NotFound, "it is not present".into());
        let id = self
            .status(image)
            .await?
            .ok_or(Error::new(absent, "mount", image))?
            .id;
        let bind = |export: Option<Export>| {
            let (volumes, id, target) = (self.volumes.clone(), id.clone(), target.to_owned());
            self.blocking("mount", image, move || {
                let unpacked = export.as_ref().map(|e| volumes.unpack(&e.1)).transpose()?;
                volumes.bind(&id, unpacked, &target)
            })
        };
        if !bind(None).await? {
            bind(Some(self.export(&id).await?)).await?;
        }
        Ok(())
    }

    /// Writes an image's files to `files.tar` in the directory of a new export.
    async fn export(&self, image: &str) -> Result<Export> {
        const OP: &str = "export";
        let mut random = [0; 8];
        self.env.secret("docker export", &mut random);
        let name = format!("luthier_export_{:016x}", u64::from_le_bytes(random));
        lock(&self.volumes.exports).insert(name.clone());
        let export = Export(self.volumes.clone(), name.clone());
        let directory = self.volumes.directory.join(&name);
        let create = move || {
            fs::create_dir_all(&directory)?;
            File::create(directory.join("files.tar"))
        };
        let mut file = self.blocking(OP, image, create).await?;
        let labels = [(OWNER_LABEL, &self.owner), (NAME_LABEL, &name)];
        let body = ContainerCreateBody {
            image: Some(image.to_owned()),
            entrypoint: Some(vec!["/never-started".into()]),
            labels: Some(
                labels
                    .map(|(key, value)| (key.into(), value.clone()))
                    .into(),
            ),
            ..Default::default()
        };
        let options = CreateContainerOptions {
            name: Some(name),
            ..Default::default()
        };
        let request = self.client.api.create_container(Some(options), body);
        let id = self.client.call(OP, image, request).await?.id;
        let mut chunks = self.client.api.export_container(&id).boxed();
        while let Some(chunk) = self.client.call(OP, image, chunks.try_next()).await? {
            let write = move || file.write_all(&chunk).map(|()| file);
            file = self.blocking(OP, image, write).await?;
        }
        self.client.remove_container(&id).await?;
        Ok(export)
    }
}

impl Volumes {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            exports: Mutex::default(),
            files: Mutex::default(),
        }
    }

    pub(crate) fn is_exporting(&self, name: &str) -> bool {
        lock(&self.exports).contains(name)
    }

    /// Removes the directories that are neither mounted nor being written. Blocks.
    pub(crate) fn collect(&self) -> io::Result<()> {
        let _files = lock(&self.files);
        for entry in fs::read_dir(&self.directory).into_iter().flatten() {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_volume_name(&name) && !self.is_exporting(&name) && !is_bound(&name)? {
                luthier_fstree::remove(entry.path())?;
            }
        }
        Ok(())
    }

    fn unpack(&self, export: &str) -> io::Result<PathBuf> {
        let directory = self.directory.join(export);
        let (file, root) = (directory.join("files.tar"), directory.join("root"));
        let mut archive = tar::Archive::new(io::BufReader::new(File::open(&file)?));
        archive.set_preserve_permissions(true);
        archive.set_preserve_ownerships(true);
        archive.unpack(&root)?;
        fs::set_permissions(&root, Permissions::from_mode(0o755))?;
        fs::remove_file(file)?;
        Ok(root)
    }

    /// Mounts an image's directory, for which it takes `unpacked` if there is none. Returns whether
    /// it had one to mount.
    #[expect(clippy::disallowed_methods, reason = "moves a directory")]
    fn bind(&self, id: &str, unpacked: Option<PathBuf>, target: &Path) -> io::Result<bool> {
        let _files = lock(&self.files);
        let source = self.directory.join(id.replace(':', "-"));
        match unpacked {
            _ if source.exists() => {}
            Some(unpacked) => fs::rename(unpacked, &source)?,
            None => return Ok(false),
        }
        let none = None::<&str>;
        let bind = MsFlags::MS_BIND;
        let restricted = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some(&source), target, none, bind, none)?;
        mount(
            none,
            target,
            none,
            bind | MsFlags::MS_REMOUNT | restricted,
            none,
        )
        .or_else(|e| umount2(target, MntFlags::MNT_DETACH).and(Err(e)))?;
        Ok(true)
    }
}

/// Returns whether `name` is that of an export or of an unpacked image.
pub(crate) fn is_volume_name(name: &str) -> bool {
    let id = name
        .strip_prefix("luthier_export_")
        .or_else(|| name.strip_prefix("sha256-"));
    id.is_some_and(luthier_fstree::is_generated_name)
}

fn is_mount_point(path: &Path) -> io::Result<bool> {
    Ok(MountTable::read()?.at(&fs::canonicalize(path)?).is_some())
}

/// Returns whether the directory `volumes/<name>` is bound anywhere.
fn is_bound(name: &str) -> io::Result<bool> {
    let source = Path::new("volumes").join(name);
    let table = MountTable::read()?;
    let is_inside = |root: &Path| root.ancestors().any(|path| path.ends_with(&source));
    Ok(table.mounts().iter().any(|mount| is_inside(&mount.root)))
}
