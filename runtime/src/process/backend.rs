//! The agent-side extension point for other types of containers, such as OCI images.

use crate::{
    ContainerConfig, ContainerUser, Error, ErrorKind, Feature, FsUsage, Image, ImageFailure,
    ImageService, PullRequest, Result, SandboxConfig,
};
use async_trait::async_trait;
use std::{
    collections::BTreeSet,
    fmt::Debug,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A backend that prepares one type of container for a [`Launcher`](crate::shim::Launcher) to start
/// in the shim.
///
/// The runtime handles the rest for all backends: state, logs, streams, limits and agent restarts.
#[async_trait]
pub trait ContainerBackend: Debug + Send + Sync + 'static {
    /// Returns whether this backend handles `image`. The first matching backend is used.
    fn takes(&self, image: &str) -> bool;

    /// Returns the features that its containers can have, besides limits, which the runtime sets.
    /// Containers that need others are rejected before [`prepare`](Self::prepare). `None` declares
    /// nothing: see [`Capabilities::supports`](crate::Capabilities::supports).
    fn features(&self) -> Option<BTreeSet<Feature>> {
        None
    }

    /// Prepares a container so that it can be started.
    async fn prepare(&self, container: &PrepareContext<'_>) -> Result<PreparedContainer>;

    /// Releases the resources prepared for the container in `dir`, before that directory is
    /// removed. Must be idempotent.
    async fn release(&self, dir: &Path) -> Result<()> {
        let _ = dir;
        Ok(())
    }

    /// Returns the backend's image service, if it has one.
    fn images(&self) -> Option<&dyn ImageService>;
}

/// The input of [`ContainerBackend::prepare`].
#[derive(Debug)]
#[non_exhaustive]
pub struct PrepareContext<'a> {
    /// The configuration of the pod's sandbox.
    pub sandbox: &'a SandboxConfig,
    /// The container's configuration.
    pub container: &'a ContainerConfig,
    /// The container's ID.
    pub id: &'a str,
    /// The container's own directory, which exists.
    pub dir: &'a Path,
    /// The directory shared by the pod's containers, which exists.
    pub pod_dir: &'a Path,
    /// The cgroup that the container will have, or empty for none. Without one, its processes are
    /// found by a `devpts` mount whose source is [`dir`](Self::dir), on a node in a user namespace.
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
    /// The [`kind`](crate::shim::Launcher::kind) of the launcher that starts it.
    pub kind: String,
    /// The launcher's input, which is opaque to the runtime.
    pub spec: String,
    /// The ID that the image resolved to.
    pub image_id: String,
    /// The stop signal to use if the container's configuration has none.
    pub stop_signal: String,
    /// Human-readable notes on settings that were not applied.
    pub notices: Vec<String>,
    /// The oldest version of the shim's protocol that enforces all of `spec`. Shims outlive an
    /// upgrade, and ignore the fields that they do not know.
    pub min_shim_version: u32,
    /// See [`ContainerStatus::writable_layer`](crate::ContainerStatus::writable_layer).
    pub writable_layer: Option<PathBuf>,
    /// See [`ContainerStatus::anonymous_volumes`](crate::ContainerStatus::anonymous_volumes).
    pub anonymous_volumes: Option<PathBuf>,
    /// See [`ContainerStatus::user`](crate::ContainerStatus::user).
    pub user: Option<ContainerUser>,
}

impl PreparedContainer {
    /// Creates a value without a stop signal or notices.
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

/// An image service that routes each image to the backend that handles it.
#[derive(Clone, Debug)]
pub(super) struct AllImages(pub(super) Arc<[Arc<dyn ContainerBackend>]>);

impl AllImages {
    fn of(&self, image: &str) -> Result<&dyn ImageService> {
        let backend = self.0.iter().find(|b| b.takes(image));
        backend.and_then(|b| b.images()).ok_or_else(|| {
            let why = "this node runs only host programs, such as host:/bin/sh".into();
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
    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        if !self.can_mount() {
            let kind = ErrorKind::Unsupported("image volumes".into());
            return Err(Error::new(kind, "mount", image));
        }
        self.of(image)?.mount(image, target).await
    }
    fn can_mount(&self) -> bool {
        self.all().any(ImageService::can_mount)
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let mut found = Vec::new();
        for images in self.all() {
            found.extend(images.usage().await?);
        }
        Ok(found)
    }
}
