//! What differs between kinds of containers, on the agent's side.

use crate::{
    ContainerConfig, Error, ErrorKind, Feature, FsUsage, Image, ImageFailure, ImageService,
    PullRequest, Result, SandboxConfig,
};
use async_trait::async_trait;
use std::{
    collections::BTreeSet,
    fmt::Debug,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Prepares containers of one kind for a [`Launcher`](crate::shim::Launcher) in the shim to start.
///
/// All else is the same for all kinds: state, logs, streams, limits, restarts of the agent.
#[async_trait]
pub trait ContainerBackend: Debug + Send + Sync + 'static {
    /// Whether images of this name are its own. Kinds are asked in order.
    fn takes(&self, image: &str) -> bool;

    /// Returns the features that its containers can have, besides limits, which the runtime sets.
    /// Containers that need others are rejected before [`prepare`](Self::prepare). `None` declares
    /// nothing: see [`Capabilities::supports`](crate::Capabilities::supports).
    fn features(&self) -> Option<BTreeSet<Feature>> {
        None
    }

    /// Makes a container ready to be started.
    async fn prepare(&self, container: &PrepareContext<'_>) -> Result<PreparedContainer>;

    /// Gives back what was prepared in this folder, which is then removed. Does nothing twice.
    async fn release(&self, dir: &Path) -> Result<()> {
        let _ = dir;
        Ok(())
    }

    /// Its images.
    fn images(&self) -> Option<&dyn ImageService>;
}

/// A container to prepare.
#[derive(Debug)]
#[non_exhaustive]
pub struct PrepareContext<'a> {
    /// The pod.
    pub sandbox: &'a SandboxConfig,
    /// The container.
    pub container: &'a ContainerConfig,
    /// Its id.
    pub id: &'a str,
    /// A folder of its own, which exists.
    pub dir: &'a Path,
    /// A folder that the pod's containers share, which exists.
    pub pod_dir: &'a Path,
    /// The control group that it will have; none when empty.
    pub group: &'a Path,
    /// Whether the sandbox was created with its [`Namespaces`](crate::shim::Namespaces), host
    /// name and sysctls. Not so for one that was adopted from a shim of protocol version 1.
    pub isolated: bool,
    /// Whether the sandbox has a network namespace of its own.
    pub own_network: bool,
}

/// A container that is ready to be started.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PreparedContainer {
    /// The launcher that starts it.
    pub kind: String,
    /// What that launcher needs to know.
    pub spec: String,
    /// What the image turned out to be.
    pub image_id: String,
    /// How it is asked to end, if the container's config does not say.
    pub stop_signal: String,
    /// What was left out, for people.
    pub notices: Vec<String>,
    /// The oldest version of the shim's protocol that enforces all of `spec`. Shims outlive an
    /// upgrade, and ignore the fields that they do not know.
    pub min_shim_version: u32,
    /// See [`ContainerStatus::writable_layer`](crate::ContainerStatus::writable_layer).
    pub writable_layer: Option<PathBuf>,
}

impl PreparedContainer {
    /// Without signal and notices.
    pub fn new(
        kind: impl Into<String>,
        spec: impl Into<String>,
        image_id: impl Into<String>,
    ) -> Self {
        Self {
            kind: kind.into(),
            spec: spec.into(),
            image_id: image_id.into(),
            ..Self::default()
        }
    }
}

/// The images of all kinds: each name goes to the kind that takes it.
#[derive(Clone, Debug)]
pub(super) struct AllImages(pub(super) Arc<[Arc<dyn ContainerBackend>]>);

impl AllImages {
    fn of(&self, image: &str) -> Result<&dyn ImageService> {
        let kind = self.0.iter().find(|k| k.takes(image));
        kind.and_then(|k| k.images()).ok_or_else(|| {
            let why = "only programs of this machine can run here, such as host:/bin/sh".into();
            let kind = ErrorKind::Image(ImageFailure::NotFound, why);
            Error::new(kind, "find", image)
        })
    }
    fn all(&self) -> impl Iterator<Item = &dyn ImageService> {
        self.0.iter().filter_map(|k| k.images())
    }
}

#[async_trait]
impl ImageService for AllImages {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.of(&request.image)?.pull(request).await
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        match self.of(image) {
            Ok(images) => images.status(image).await,
            Err(_) => Ok(None),
        }
    }
    async fn list(&self) -> Result<Vec<Image>> {
        let mut found = Vec::new();
        for images in self.all() {
            found.extend(images.list().await?);
        }
        Ok(found)
    }
    async fn remove(&self, image: &str) -> Result<()> {
        match self.of(image) {
            Ok(images) => images.remove(image).await,
            Err(_) => Ok(()),
        }
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let mut found = Vec::new();
        for images in self.all() {
            found.extend(images.usage().await?);
        }
        Ok(found)
    }
}
