use crate::{
    content::{Content, Stored, failed, full_name, short},
    prepare,
};
use async_trait::async_trait;
use luthier_env::Env;
use luthier_runtime::{
    Error, ErrorKind, FsUsage, Image, ImageFailure, ImageService, Kind, Prepared, Preparing,
    PullRequest, Result,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Images on this machine, and how containers of them are prepared.
///
/// They come from archives: given to [`import`](Self::import), or found in a folder. Clones share them.
#[derive(Clone, Debug)]
pub struct Images {
    env: Env,
    content: Content,
    archives: PathBuf,
    overlay: bool,
    /// One import at a time.
    imported: Arc<tokio::sync::Mutex<BTreeMap<PathBuf, Seen>>>,
}

/// An archive that was read already.
#[derive(Debug)]
struct Seen {
    len: u64,
    time: i64,
    /// Why nothing of it was imported.
    bad: Option<String>,
}

impl Images {
    /// Images in the folder `root`, which nobody else uses. Archives that are put into the folder `archives` are taken in
    /// when an image is looked for.
    ///
    /// # Errors
    /// Without root: containers of images need it.
    pub fn open(env: Env, root: impl Into<PathBuf>, archives: impl Into<PathBuf>) -> Result<Self> {
        let root = root.into();
        let subject = root.display().to_string();
        if !nix::unistd::geteuid().is_root() {
            let kind = ErrorKind::Unsupported("containers of images without root".into());
            return Err(Error::new(kind, "open", subject));
        }
        // What an earlier probe left, if it was cut short
        let _ = umount2(&root.join("ingest/probe/root"), MntFlags::MNT_DETACH);
        let content = Content::open(root).map_err(|e| Error::failed("open", &subject, e))?;
        let overlay = probe_overlay(&content.root().join("ingest/probe"));
        if let Err(e) = &overlay {
            tracing::info!(error = %e, "no overlayfs: each container gets a copy of its image");
        }
        Ok(Self {
            env,
            content,
            archives: archives.into(),
            overlay: overlay.is_ok(),
            imported: Arc::default(),
        })
    }

    /// Takes in all images of an archive (`docker save`, or an OCI layout), and answers their ids.
    ///
    /// # Errors
    /// [`ErrorKind::Image`].
    pub async fn import(&self, archive: impl Into<PathBuf>) -> Result<Vec<String>> {
        let _one = self.imported.lock().await;
        self.take_in(archive.into()).await
    }

    async fn take_in(&self, archive: PathBuf) -> Result<Vec<String>> {
        let content = self.content.clone();
        let done = self.env.blocking(move || content.import(&archive)).await;
        done.map_err(|e| Error::failed("import", "archive", e))?
    }

    /// Takes in what is new in the folder of archives. One that is bad is told and left alone.
    pub(crate) async fn scan(&self) {
        let mut imported = self.imported.lock().await;
        let all = fs::read_dir(&self.archives).into_iter().flatten().flatten();
        let mut archives: Vec<_> = all.map(|entry| entry.path()).collect();
        archives.sort();
        for path in archives {
            let name = path.to_string_lossy();
            let is_archive = [".tar", ".tar.gz", ".tgz"]
                .iter()
                .any(|e| name.ends_with(e));
            let Some(is) = fs::metadata(&path)
                .ok()
                .filter(|m| m.is_file() && is_archive)
            else {
                continue;
            };
            let (len, time) = (is.len(), is.mtime());
            if imported
                .get(&path)
                .is_some_and(|s| (s.len, s.time) == (len, time))
            {
                continue;
            }
            let bad = match self.take_in(path.clone()).await {
                Ok(ids) => {
                    tracing::info!(archive = %path.display(), ?ids, "imported");
                    None
                }
                Err(e) => {
                    tracing::warn!(archive = %path.display(), error = %e, "not imported");
                    Some(e.to_string())
                }
            };
            imported.insert(path, Seen { len, time, bad });
        }
    }

    /// The image, after a look into the folder of archives if need be.
    async fn find(&self, image: &str) -> Result<Stored> {
        if let Some(found) = self.content.find(image)? {
            return Ok(found);
        }
        self.scan().await;
        if let Some(found) = self.content.find(image)? {
            return Ok(found);
        }
        let mut why = format!(
            "registries are not asked yet: put an archive of it (docker save) into {}",
            self.archives.display()
        );
        for bad in self
            .imported
            .lock()
            .await
            .values()
            .filter_map(|s| s.bad.as_ref())
        {
            why += &format!("; {bad}");
        }
        Err(failed(image, ImageFailure::NotFound, why))
    }

    /// Removes what containers wrote that are not among these any more.
    pub(crate) fn keep_only(&self, containers: &[String]) {
        let all = fs::read_dir(self.content.containers());
        for entry in all.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !containers.contains(&name) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    fn make_ready(&self, p: &Preparing<'_>, image: &Stored) -> Result<Prepared> {
        let config = image.config()?;
        let layers = config.layers().iter().rev();
        let source = prepare::Source {
            id: image.id.clone(),
            execution: config.execution(),
            layers: layers
                .map(|l| (short(l).to_owned(), self.content.layer(l)))
                .collect(),
            content: self.content.root().to_owned(),
            own: self.content.containers().join(p.id),
            overlay: self.overlay,
        };
        prepare::container(p, source)
    }
}

#[async_trait]
impl Kind for Images {
    fn takes(&self, image: &str) -> bool {
        !image.starts_with("host:")
    }

    async fn prepare(&self, p: &Preparing<'_>) -> Result<Prepared> {
        let image = self.find(&p.container.image).await?;
        self.make_ready(p, &image)
    }

    async fn release(&self, dir: &Path) -> Result<()> {
        let Some(id) = dir.file_name() else {
            return Ok(());
        };
        let own = self.content.containers().join(id);
        match fs::remove_dir_all(&own) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(Error::failed("remove", own.display().to_string(), e))
            }
            _ => Ok(()),
        }
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(self)
    }
}

#[async_trait]
impl ImageService for Images {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.find(&request.image).await.map(|found| found.id)
    }

    async fn status(&self, image: &str) -> Result<Option<Image>> {
        match self.find(image).await {
            Ok(found) => Ok(Some(describe(found))),
            Err(e) if matches!(e.kind, ErrorKind::Image(ImageFailure::NotFound, _)) => Ok(None),
            Err(e) => Err(e),
        }
    }

    async fn list(&self) -> Result<Vec<Image>> {
        let images = self.content.images();
        let images = images.map_err(|e| Error::failed("list", "images", e))?;
        Ok(images.into_iter().map(describe).collect())
    }

    async fn remove(&self, image: &str) -> Result<()> {
        let _one = self.imported.lock().await;
        self.content.remove(image)
    }

    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let root = self.content.root();
        let fail = |e: io::Error| Error::failed("measure", root.display().to_string(), e);
        let disk = nix::sys::statvfs::statvfs(root).map_err(|e| fail(e.into()))?;
        let images = self.content.images().map_err(fail)?;
        let mut usage = FsUsage::new(root);
        usage.used = images.iter().map(|i| i.size).sum();
        usage.capacity = disk.blocks() * disk.fragment_size();
        usage.available = disk.blocks_available() * disk.fragment_size();
        usage.inodes = disk.files();
        usage.inodes_free = disk.files_available();
        Ok(vec![usage])
    }
}

fn describe(stored: Stored) -> Image {
    let config = stored.config().unwrap_or_default();
    let user = config.execution().user.unwrap_or_default();
    Image::new(stored.id)
        .with_tags(stored.names)
        .with_size(stored.size)
        .with_user(user)
}

/// Whether layers can be put over each other in this folder.
fn probe_overlay(at: &Path) -> io::Result<()> {
    for folder in ["lower", "upper", "work", "root"] {
        fs::create_dir_all(at.join(folder))?;
    }
    let dir = at.display();
    let options = format!("lowerdir={dir}/lower,upperdir={dir}/upper,workdir={dir}/work");
    let (overlay, root) = (Some("overlay"), at.join("root"));
    mount(overlay, &root, overlay, MsFlags::empty(), Some(&*options))?;
    umount2(&root, MntFlags::MNT_DETACH)?;
    fs::remove_dir_all(at)
}

/// An image's name in full, as it is shown.
///
/// # Errors
/// It is no name.
pub fn reference(image: &str) -> Result<String> {
    full_name(image)
}
