//! The image service: archives and registries in front of the content store.

use crate::{
    Registries,
    archive_dir::ArchiveDir,
    content::{ContentStore, Record},
    error::{ImageError, ImageResult},
    import, overlay, owners, prepare,
    pull::Puller,
    store::open_content,
};
use async_trait::async_trait;
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_runtime::{
    ContainerBackend, Error, Feature, FsUsage, Image, ImageFailure, ImageReference, ImageService,
    PrepareContext, PreparedContainer, PullRequest, Result, cdi::SpecDirs,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The image service of this node, and the [`ContainerBackend`] for OCI containers. Clones share
/// the same store.
///
/// Images come from [`import`](Self::import), from a directory of archives and, after
/// [`with_registries`](Self::with_registries), from registries.
#[derive(Clone, Debug)]
pub struct Images {
    env: Env,
    content: ContentStore,
    overlay: bool,
    archive_dir: Arc<tokio::sync::Mutex<ArchiveDir>>,
    puller: Option<Arc<Puller>>,
    cdi_spec_dirs: SpecDirs,
}

impl Images {
    /// Opens the images in the directory `root`. Archives in the directory `archives` are imported
    /// when an image is missing or pulled.
    ///
    /// # Errors
    /// The process is not root, or `root` cannot be used.
    pub fn open(env: Env, root: impl Into<PathBuf>, archives: impl Into<PathBuf>) -> Result<Self> {
        let content = open_content(root.into())?;
        let overlay = (content.lease(&[])).and_then(|lease| probe_overlay(lease.path()));
        if let Err(e) = &overlay {
            tracing::info!(error = %e, "no overlayfs: each container gets a copy of its image");
        }
        Ok(Self {
            archive_dir: Arc::new(ArchiveDir::new(archives.into(), content.clone()).into()),
            env,
            content,
            overlay: overlay.is_ok(),
            puller: None,
            cdi_spec_dirs: SpecDirs::default(),
        })
    }

    /// Sets the directories that define CDI devices.
    #[must_use]
    pub fn with_cdi_spec_dirs(mut self, directories: SpecDirs) -> Self {
        self.cdi_spec_dirs = directories;
        self
    }

    /// Enables pulls from registries for images that no archive has. Otherwise no network
    /// connection is ever made.
    #[must_use]
    pub fn with_registries(mut self, registries: Registries) -> Self {
        let puller = Puller::new(self.env.clone(), self.content.clone(), registries);
        self.puller = Some(Arc::new(puller));
        self
    }

    /// Imports all images of an archive (`docker save`, or an OCI layout), and returns their ids.
    ///
    /// # Errors
    /// [`ErrorKind::Image`](luthier_runtime::ErrorKind::Image).
    #[compiled_once]
    pub async fn import(&self, archive: impl Into<PathBuf>) -> Result<Vec<String>> {
        let path = archive.into();
        let subject = path.display().to_string();
        let imported = self.with_store(move |content| {
            import::file(content, &path).map_err(|e| e.into_error("import", &subject))
        });
        Ok(imported.await?.into_iter().map(|i| i.record.id).collect())
    }

    /// Imports the archives that are new or changed.
    pub(crate) async fn scan(&self) {
        if let Err(error) = self.with_archive_dir(ArchiveDir::scan).await {
            tracing::warn!(%error, "cannot scan the directory of archives");
        }
    }

    /// Removes the writable layers of all containers that are not in `containers`.
    pub(crate) fn keep_only(&self, containers: &[String]) {
        let all = fs::read_dir(self.content.containers());
        for entry in all.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if luthier_fstree::is_generated_name(&name)
                && !containers.contains(&name)
                && let Err(error) = luthier_fstree::remove(entry.path())
            {
                tracing::warn!(container = name, %error, "cannot remove a writable layer");
            }
        }
    }

    /// Removes the layers that were unpacked when the node had other IDs, and lack some owners.
    pub(crate) async fn remove_outdated_layers(&self) {
        let Some(ids) = owners::mapped_ids() else {
            return;
        };
        let removed = self.with_store(move |content| {
            (content.remove_outdated_layers(ids)).map_err(|e| Error::failed("check", "layers", e))
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "files of images may keep a wrong owner");
        }
    }

    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ContentStore) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let content = self.content.clone();
        let done = self.env.blocking(move || work(&content)).await;
        done.map_err(|e| Error::failed("use", "the image store", e))?
    }

    async fn with_archive_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut ArchiveDir) -> T + Send + 'static,
    ) -> ImageResult<T> {
        let mut archive_dir = self.archive_dir.clone().lock_owned().await;
        Ok(self.env.blocking(move || work(&mut archive_dir)).await?)
    }

    /// Looks an image up in the store, and again after a scan of the archives if it is missing.
    async fn find<T: Send + 'static>(
        &self,
        image: &str,
        lookup: fn(&ContentStore, &str) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let attempt = |image: String| self.with_store(move |content| lookup(content, &image));
        if let Some(found) = attempt(image.into()).await? {
            return Ok(Some(found));
        }
        self.scan().await;
        attempt(image.into()).await
    }

    /// Returns the id of a stored image, if the request's credentials give access to it.
    async fn stored(&self, request: &PullRequest) -> Result<String> {
        let image = &request.image;
        match self.find(image, ContentStore::find).await? {
            Some(found) if found.permits(image, request.auth.as_ref()) => Ok(found.id),
            Some(_) => {
                let why = "it was pulled with other credentials";
                Err(ImageError::new(ImageFailure::Unauthorized, why).into_error("pull", image))
            }
            None => Err(self.missing(image).await),
        }
    }

    async fn missing(&self, image: &str) -> Error {
        let archives = self.archive_dir.lock().await.path().display().to_string();
        let why = format!("it is not on this node: put an archive (docker save) into {archives}");
        let fault = ImageError::new(ImageFailure::NotFound, why);
        self.with_hints(fault, image).await
    }

    /// Converts a pull failure to an error, with hints on why a locally supplied image was not
    /// used.
    async fn with_hints(&self, mut fault: ImageError, image: &str) -> Error {
        let name = image.to_owned();
        let stored = self.with_store(move |content| content.find(&name)).await;
        if stored.is_ok_and(|found| found.is_some_and(|found| found.permits(image, None))) {
            fault.why += "; the node has this image, which imagePullPolicy IfNotPresent would use";
        }
        for bad in self.archive_dir.lock().await.faults().take(3) {
            fault.why += &format!("; not imported: {bad}");
        }
        fault.into_error("pull", image)
    }
}

#[async_trait]
impl ContainerBackend for Images {
    fn takes(&self, image: &str) -> bool {
        !ImageReference::is_host_program(image)
    }

    fn features(&self) -> Option<BTreeSet<Feature>> {
        Some(prepare::features())
    }

    async fn prepare(&self, p: &PrepareContext<'_>) -> Result<PreparedContainer> {
        let name = &p.container.image;
        let id = &p.container.image_id;
        let wanted = if id.is_empty() { name } else { id };
        // The lease keeps the layers until the container has listed them as its own
        let Some((image, lease)) = self.find(wanted, ContentStore::find_leased).await? else {
            return Err(self.missing(name).await);
        };
        let config = (image.parsed_config()).map_err(|e| e.into_error("create", name))?;
        let layers = image.layers.iter().rev();
        let source = prepare::Source {
            id: image.status_id(name).into(),
            execution: config.execution(),
            layers: layers.map(|l| (l.clone(), self.content.layer(l))).collect(),
            content: self.content.root().to_owned(),
            own: self.content.containers().join(p.id),
            overlay: self.overlay,
        };
        let (prepared, copies) = prepare::container(p, source, &self.cdi_spec_dirs)?;

        let subject = p.container.name.clone();
        let copy = move |_: &ContentStore| {
            // Dropping it removes a directory, which blocks too
            let _lease = lease;
            copies
                .make()
                .map_err(|e| Error::failed("create", subject, e))
        };
        self.with_store(copy).await.map(|()| prepared)
    }

    async fn release(&self, dir: &Path) -> Result<()> {
        let Some(id) = dir.file_name() else {
            return Ok(());
        };
        let own = self.content.containers().join(id);
        self.with_store(move |content| {
            let failed = |e| Error::failed("remove", own.display().to_string(), e);
            if own.try_exists().map_err(failed)? {
                luthier_fstree::remove(&own).map_err(failed)?;
                // It may have been the last user of a removed image's layers
                content.collect();
            }
            Ok(())
        })
        .await
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(self)
    }
}

#[async_trait]
impl ImageService for Images {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        let image = &request.image;
        if request.local_only || ImageReference::is_digest(image) {
            return self.stored(request).await;
        }
        let reference = image.parse()?;
        let key = Record::key(&reference);
        let archived = self
            .with_archive_dir(move |archive_dir| archive_dir.pull(&key))
            .await;
        if let Some(id) = (archived.flatten()).map_err(|e| e.into_error("pull", image))? {
            return Ok(id);
        }
        let Some(puller) = &self.puller else {
            return self.stored(request).await;
        };
        match puller.pull(&reference, request).await {
            Ok(record) => Ok(record.id),
            Err(fault) => Err(self.with_hints(fault, image).await),
        }
    }

    async fn status(&self, image: &str) -> Result<Option<Image>> {
        let found = self.find(image, ContentStore::find).await?;
        Ok(found.map(|record| record.describe(image)))
    }

    async fn list(&self) -> Result<Vec<Image>> {
        self.with_store(|content| {
            let records = (content.images()).map_err(|e| Error::failed("list", "images", e))?;
            Ok(records.iter().map(|r| r.describe(&r.id)).collect())
        })
        .await
    }

    async fn remove(&self, image: &str) -> Result<()> {
        // Waits for a scan in progress, which would import it again
        drop(self.archive_dir.lock().await);
        let image = image.to_owned();
        self.with_store(move |content| content.remove(&image).map(drop))
            .await
    }

    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        let subject = format!("{image} at {}", target.display());
        let fail = move |e| Error::failed("mount", &subject, e);
        if ContentStore::is_mounted(target).map_err(&fail)? {
            return Ok(());
        }
        let Some((record, lease)) = self.find(image, ContentStore::find_leased).await? else {
            return Err(self.missing(image).await);
        };
        let (target, overlay) = (target.to_owned(), self.overlay);
        self.with_store(move |content| {
            content
                .mount(&record, &lease, &target, overlay)
                .map_err(fail)
        })
        .await
    }

    fn can_mount(&self) -> bool {
        true
    }

    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let root = self.content.root();
        let disk = nix::sys::statvfs::statvfs(root)
            .map_err(|e| Error::failed("measure", root.display().to_string(), e))?;
        let mut usage = FsUsage::new(root);
        usage.used = self.list().await?.iter().map(|i| i.size).sum();
        usage.capacity = disk.blocks() * disk.fragment_size();
        usage.available = disk.blocks_available() * disk.fragment_size();
        usage.inodes = disk.files();
        usage.inodes_free = disk.files_available();
        Ok(vec![usage])
    }
}

/// Checks that overlayfs can be mounted in this directory.
fn probe_overlay(at: &Path) -> io::Result<()> {
    for name in ["lower", "upper", "work", "root"] {
        fs::create_dir_all(at.join(name))?;
    }
    let dir = at.display();
    let marks = overlay::option_for_marks();
    let options = format!("lowerdir={dir}/lower,upperdir={dir}/upper,workdir={dir}/work{marks}");
    let (kind, root) = (Some("overlay"), at.join("root"));
    let mount_with = |options: &str| mount(kind, &root, kind, MsFlags::empty(), Some(options));
    // Without `volatile` (Linux 5.10), the unmount syncs the whole file system
    mount_with(&format!("{options},volatile")).or_else(|_| mount_with(&options))?;
    Ok(umount2(&root, MntFlags::MNT_DETACH)?)
}

/// Returns the full form of a reference: `busybox` is `docker.io/library/busybox:latest`.
///
/// ```
/// let full = luthier_runtime_oci::reference("busybox").unwrap();
/// assert_eq!(full, "docker.io/library/busybox:latest");
/// ```
///
/// # Errors
/// `image` is not a valid reference.
pub fn reference(image: &str) -> Result<String> {
    Ok(image.parse::<ImageReference>()?.to_string())
}
