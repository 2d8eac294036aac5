//! The [`ImageService`] over the daemon's images, which it shares with the machine's users.

mod ledger;
mod pull;
mod volumes;

pub(crate) use volumes::is_volume_name;

use crate::{
    DockerOptions,
    client::{Client, if_found},
};
use async_trait::async_trait;
use bollard::{
    models::{ImageInspect, ImageSummary},
    query_parameters::{ListContainersOptions, ListImagesOptions, RemoveImageOptions},
};
use ledger::Ledger;
use luthier_env::{Env, lock};
use luthier_runtime::{
    Error, ErrorKind, FsUsage, Image, ImageReference, ImageService, KeyedLocks, PullRequest, Result,
};
use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};
use volumes::Volumes;

#[derive(Debug)]
pub(crate) struct Images {
    env: Env,
    client: Client,
    owner: String,
    /// The full name of the pause image.
    pause: String,
    /// The daemon's data directory.
    root: PathBuf,
    ledger: Arc<Mutex<Ledger>>,
    /// A lock for each name that is being pulled.
    pulls: KeyedLocks,
    pub(crate) volumes: Arc<Volumes>,
}

impl Images {
    /// Reads the ledger. Blocks.
    pub(crate) fn open(
        env: &Env,
        client: &Client,
        options: &DockerOptions,
        pause: &ImageReference,
        root: &Path,
    ) -> io::Result<Self> {
        let volumes = Volumes::new(options.directory.join("volumes"));
        // A crash may have left a directory incomplete
        volumes.collect()?;
        Ok(Self {
            env: env.clone(),
            client: client.clone(),
            owner: options.owner.clone(),
            pause: lookup_name(pause),
            root: root.to_owned(),
            ledger: Arc::new(Mutex::new(Ledger::load(
                options.directory.join("images.json"),
            )?)),
            pulls: KeyedLocks::default(),
            volumes: Arc::new(volumes),
        })
    }

    /// Returns the ID of the pause image, which it pulls if necessary.
    pub(crate) async fn pause(&self) -> Result<String> {
        match self.status(&self.pause).await? {
            Some(image) => Ok(image.id),
            None => self.pull(&PullRequest::new(&self.pause)).await,
        }
    }

    pub(crate) async fn inspect(&self, image: &str) -> Result<Option<ImageInspect>> {
        // The full name, because Docker takes a short one such as `db` for the prefix of an ID
        let name = reference(image)?.map_or_else(|| image.to_owned(), |r| lookup_name(&r));
        let request = self.client.api.inspect_image(&name);
        if_found(self.client.call("inspect", image, request).await)
    }

    async fn summaries(&self, with_intermediate: bool) -> Result<Vec<ImageSummary>> {
        let request = self.client.api.list_images(Some(ListImagesOptions {
            all: with_intermediate,
            digests: true,
            ..Default::default()
        }));
        self.client.call("list", "images", request).await
    }

    fn image(&self, id: String, tags: &[String], digests: &[String], size: i64) -> Image {
        let (tags, digests) = (full_names(tags), full_names(digests));
        let is_pause = tags.contains(&self.pause) || digests.contains(&self.pause);
        let pinned = is_pause || !lock(&self.ledger).owns(&id, &tags);
        Image::new(id)
            .with_tags(tags)
            .with_digests(digests)
            .with_size(size.max(0).cast_unsigned())
            .with_pinned(pinned)
    }

    /// Changes the ledger, and stores it if it differs.
    async fn record<T: Send + 'static>(
        &self,
        image: &str,
        change: impl FnOnce(&mut Ledger) -> T + Send + 'static,
    ) -> Result<T> {
        let ledger = self.ledger.clone();
        self.blocking("record", image, move || lock(&ledger).update(change))
            .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        op: &'static str,
        image: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = self.env.blocking(work).await.map_err(io::Error::other);
        result.flatten().map_err(|e| Error::failed(op, image, e))
    }
}

#[async_trait]
impl ImageService for Images {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        if request.local_only {
            self.verify_access(request).await
        } else {
            self.pull_and_record(request).await
        }
    }

    async fn status(&self, name: &str) -> Result<Option<Image>> {
        let Some(found) = self.inspect(name).await? else {
            return Ok(None);
        };
        let mut image = self.image(
            found.id.unwrap_or_default(),
            &found.repo_tags.unwrap_or_default(),
            &found.repo_digests.unwrap_or_default(),
            found.size.unwrap_or(0),
        );
        image.user = found.config.and_then(|c| c.user).unwrap_or_default();
        let reference = reference(name)?;
        image.needs_credentials = !lock(&self.ledger).allows(&image, reference.as_ref(), "");
        Ok(Some(image))
    }

    async fn list(&self) -> Result<Vec<Image>> {
        let all = self.summaries(false).await?.into_iter();
        Ok(all
            .map(|i| self.image(i.id, &i.repo_tags, &i.repo_digests, i.size))
            .collect())
    }

    async fn remove(&self, name: &str) -> Result<()> {
        let Some(image) = self.status(name).await? else {
            return Ok(());
        };
        let refuse = |why: &str| {
            Err(Error::new(
                ErrorKind::WrongState(why.into()),
                "remove",
                name,
            ))
        };
        if image.pinned {
            return refuse("it is the pause image, or this node did not pull it; use docker rmi");
        }
        // Docker would remove all tags but the last before it noticed
        let users = self.client.api.list_containers(Some(ListContainersOptions {
            all: true,
            filters: Some([("ancestor".into(), vec![image.id.clone()])].into()),
            ..Default::default()
        }));
        if !self.client.call("remove", name, users).await?.is_empty() {
            return refuse("a container uses the image");
        }
        let names = match reference(name)? {
            Some(one) => vec![lookup_name(&one)],
            None => [image.tags, image.digests, vec![image.id.clone()]].concat(),
        };
        for name in &names {
            let options = RemoveImageOptions {
                noprune: true,
                ..Default::default()
            };
            let request = self.client.api.remove_image(name, Some(options), None);
            if_found(self.client.call("remove", name, request).await)?;
        }
        if self.inspect(&image.id).await?.is_none() {
            self.record(name, move |ledger| ledger.forget(&image.id))
                .await?;
        }
        Ok(())
    }

    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let mut usage = FsUsage::new(&self.root);
        // Shared layers count once for each image. The exact figure makes Docker walk all volumes
        usage.used = self.list().await?.iter().map(|image| image.size).sum();
        let measure = move || {
            let disk = nix::sys::statvfs::statvfs(&usage.path)?;
            usage.capacity = disk.blocks() * disk.fragment_size();
            usage.available = disk.blocks_available() * disk.fragment_size();
            (usage.inodes, usage.inodes_free) = (disk.files(), disk.files_available());
            Ok(vec![usage])
        };
        self.blocking("measure", "images", measure).await
    }

    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        self.mount_volume(image, target).await
    }

    fn can_mount(&self) -> bool {
        true
    }
}

/// Returns the digest under which `image` can be pulled from the repository of `name`, or its ID.
pub(crate) fn pullable_id(image: &ImageInspect, name: &str) -> String {
    let prefix = name
        .parse()
        .map(|r: ImageReference| format!("{}@", r.name()));
    let digests = full_names(image.repo_digests.as_deref().unwrap_or_default());
    let digest = digests
        .into_iter()
        .find(|d| prefix.as_ref().is_ok_and(|p| d.starts_with(p)));
    digest.or_else(|| image.id.clone()).unwrap_or_default()
}

/// Parses an image's name, or returns `None` for an ID.
fn reference(image: &str) -> Result<Option<ImageReference>> {
    (!ImageReference::is_digest(image))
        .then(|| image.parse())
        .transpose()
}

/// Returns the full name with the digest, or else with the tag.
fn lookup_name(reference: &ImageReference) -> String {
    match &reference.digest {
        Some(digest) => format!("{}@{digest}", reference.name()),
        None => reference.to_string(),
    }
}

/// Expands Docker's short names, and drops its placeholder `<none>`.
fn full_names(names: &[String]) -> Vec<String> {
    let parsed = names.iter().filter_map(|name| name.parse().ok());
    parsed.map(|reference| lookup_name(&reference)).collect()
}
