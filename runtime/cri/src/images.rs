//! The daemon's images.

mod ledger;
mod volumes;

use crate::{
    CriOptions, api,
    client::{Client, cause, found},
    daemon::Daemon,
};
use async_trait::async_trait;
use ledger::Ledger;
use luthier_env::Env;
use luthier_runtime::{
    Auth, Error, ErrorKind, FsUsage, Image, ImageFailure, ImageReference, ImageService, KeyedLocks,
    PullRequest, Result,
};
use nix::sys::statvfs::statvfs;
use std::{path::Path, time::Duration};

const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Parts of the daemons' messages, for which CRI has no codes. The first match counts.
const PULL_FAILURES: [(ImageFailure, &[&str]); 5] = [
    (ImageFailure::NoSpace, &["no space left"]),
    (
        ImageFailure::WrongPlatform,
        &["no match for platform", "no image found in"],
    ),
    (
        ImageFailure::Unauthorized,
        &[
            "unauthorized",
            "authorization failed",
            "failed to fetch oauth token",
            "authentication required",
            "access denied",
            "forbidden",
        ],
    ),
    (
        ImageFailure::NotFound,
        &["not found", "manifest unknown", "name unknown"],
    ),
    (
        ImageFailure::Invalid,
        &[
            "unexpected commit",
            "digest did not match",
            "failed to extract",
        ],
    ),
];

#[derive(Debug)]
pub(crate) struct Images {
    env: Env,
    client: Client,
    owner: String,
    has_snapshots: bool,
    /// containerd before 1.7 does not report it as pinned.
    sandbox_image: Option<String>,
    ledger: Ledger,
    pulls: KeyedLocks,
    mount_points: KeyedLocks,
}

impl Images {
    pub(crate) fn open(
        env: &Env,
        client: &Client,
        daemon: &Daemon,
        options: &CriOptions,
    ) -> Result<Self> {
        Ok(Self {
            env: env.clone(),
            client: client.clone(),
            owner: options.owner.clone(),
            has_snapshots: daemon.is_containerd(),
            sandbox_image: daemon.sandbox_image().and_then(|name| full_name(name).ok()),
            ledger: Ledger::open(env, options)?,
            pulls: KeyedLocks::default(),
            mount_points: KeyedLocks::default(),
        })
    }

    pub(crate) async fn inspect(
        &self,
        image: &str,
        verbose: bool,
    ) -> Result<api::Verbose<api::Image>> {
        let request = api::InspectImage {
            image: Some(full_name(image)?),
            verbose,
        };
        Ok(
            found(self.client.images("ImageStatus", image).send(request).await)?
                .unwrap_or_default(),
        )
    }

    async fn file_systems(&self) -> Result<Vec<api::FsStats>> {
        let list: api::List<_> = self
            .client
            .images("ImageFsInfo", "of the runtime")
            .send(())
            .await?;
        Ok(list.items)
    }

    fn convert(&self, image: api::Image) -> Image {
        let mut names = image.tags.iter().chain(&image.digests);
        let is_pinned = image.pinned
            || !self.ledger.has_added(&image.id)
            || names.any(|name| Some(name) == self.sandbox_image.as_ref());
        Image::new(&image.id)
            .with_needs_credentials(self.ledger.needs_credentials(&image))
            .with_pinned(is_pinned)
            .with_tags(image.tags)
            .with_digests(image.digests)
            .with_size(image.size)
            .with_user(image.uid.map_or(image.user_name, |uid| uid.to_string()))
    }

    async fn download(
        &self,
        name: &str,
        as_written: &str,
        auth: Option<api::Auth>,
    ) -> Result<String> {
        let image = Some(api::ImageName {
            image: name.to_owned(),
            as_written: as_written.to_owned(),
        });
        let call = self.client.images("PullImage", name).within(PULL_TIMEOUT);
        call.send(api::PullImage { image, auth })
            .await
            .map_err(|error| {
                if error.kind == ErrorKind::Unavailable {
                    return error;
                }
                let message = cause(&error);
                let mut known = PULL_FAILURES.iter();
                let lower = message.to_lowercase();
                let failure =
                    known.find(|(_, parts)| parts.iter().any(|part| lower.contains(part)));
                let failure = failure.map_or(ImageFailure::Registry, |(failure, _)| *failure);
                Error::new(ErrorKind::Image(failure, message), "pull", as_written)
            })
    }
}

#[async_trait]
impl ImageService for Images {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        let error = |kind| Error::new(kind, "pull", &request.image);
        let name = full_name(&request.image)?;
        let auth = request.auth.as_ref().map(auth).transpose().map_err(error)?;
        let _turn = self.pulls.acquire(&name).await;
        let present = self.inspect(&name, false).await?.value;
        if request.local_only {
            let allowed = present.filter(|image| self.ledger.allow(image, auth.as_ref()));
            let why = "these credentials have not pulled the image";
            let refused = || error(ErrorKind::Image(ImageFailure::Unauthorized, why.into()));
            return allowed.map(|image| image.id).ok_or_else(refused);
        }
        let public = present
            .filter(|image| !self.ledger.needs_credentials(image))
            .map(|image| image.id);
        let pod_auth = auth.clone().filter(|_| !request.node_auth);
        if pod_auth.is_some() {
            self.ledger.begin(&name, public.clone()).await?;
        }
        let earlier = self.list().await?;
        // CRI-O returns a repo digest.
        let reference = self.download(&name, &request.image, auth).await?;
        let pulled = self.inspect(&reference, false).await?.value;
        let id = pulled.map_or(reference, |image| image.id);
        let needed = pod_auth.filter(|_| public.as_ref() != Some(&id));
        self.ledger.finish(&name, &id, needed.as_ref()).await?;
        if earlier.iter().all(|image| image.id != id) {
            self.ledger.add(&id).await?;
        }
        Ok(id)
    }

    async fn status(&self, image: &str) -> Result<Option<Image>> {
        Ok(self
            .inspect(image, false)
            .await?
            .value
            .map(|image| self.convert(image)))
    }

    async fn list(&self) -> Result<Vec<Image>> {
        let list: api::List<_> = self
            .client
            .images("ListImages", "of the runtime")
            .send(())
            .await?;
        Ok(list
            .items
            .into_iter()
            .map(|image| self.convert(image))
            .collect())
    }

    async fn remove(&self, image: &str) -> Result<()> {
        let Some(present) = self.inspect(image, false).await?.value else {
            return Ok(());
        };
        let name = full_name(image)?;
        self.release_unmounted().await?;
        if self.has_snapshots && present.tags.len() > 1 && present.tags.contains(&name) {
            // containerd's RemoveImage removes every name of the image.
            let call = self
                .client
                .method("containerd.services.images.v1.Images", "Delete", image);
            return found(call.send::<()>(name).await).map(drop);
        }
        found(
            self.client
                .images("RemoveImage", image)
                .send::<()>(api::one(name))
                .await,
        )?;
        if self.inspect(&present.id, false).await?.value.is_none() {
            self.ledger.forget(&present.id).await?;
        }
        Ok(())
    }

    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let all = self.file_systems().await?.into_iter().map(|reported| {
            let path = reported.path.unwrap_or_default();
            let stat = statvfs(&*path).map_err(|e| Error::failed("measure", &path, e))?;
            let mut usage = FsUsage::new(path);
            usage.used = reported.bytes.unwrap_or(0);
            usage.capacity = stat.blocks() * stat.fragment_size();
            usage.available = stat.blocks_available() * stat.fragment_size();
            (usage.inodes, usage.inodes_free) = (stat.files(), stat.files_free());
            Ok(usage)
        });
        all.collect()
    }

    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        if !self.has_snapshots {
            let why = "image volumes on another CRI runtime than containerd";
            return Err(Error::new(
                ErrorKind::Unsupported(why.into()),
                "mount",
                image,
            ));
        }
        self.mount_snapshot(image, target).await
    }

    fn can_mount(&self) -> bool {
        self.has_snapshots
    }
}

/// Returns an ID as it is, and a name with its registry and its digest or tag. A daemon would take
/// a short name such as `db` for the prefix of an ID.
fn full_name(image: &str) -> Result<String> {
    if ImageReference::is_digest(image) || ImageReference::is_digest(&format!("sha256:{image}")) {
        return Ok(image.to_owned());
    }
    let reference: ImageReference = image.parse()?;
    Ok(match (&reference.digest, &reference.tag) {
        (Some(digest), _) => format!("{}@{digest}", reference.name()),
        (None, tag) => format!(
            "{}:{}",
            reference.name(),
            tag.as_deref().unwrap_or("latest")
        ),
    })
}

fn auth(given: &Auth) -> std::result::Result<api::Auth, ErrorKind> {
    let mut auth = api::Auth::default();
    match given.clone() {
        Auth::Basic(user, password) => (auth.user, auth.password) = (user, password),
        Auth::Bearer(token) => auth.registry_token = token,
        Auth::Identity(token) => auth.identity_token = token,
        other => return Err(ErrorKind::Unsupported(format!("the credentials {other:?}"))),
    }
    Ok(auth)
}
