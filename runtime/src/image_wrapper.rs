//! [`ImageWrapper`], which changes some operations of an image service and passes on the rest.

use crate::{
    ContainerRuntime, Error, ErrorKind, FsUsage, Handler, Image, ImageReference, ImageService,
    PullRequest, Result, RuntimeWrapper, Wrapped,
};
use async_trait::async_trait;
use std::{fmt::Debug, path::Path, sync::Arc};

/// An [`ImageService`] whose operations default to those of an inner service.
///
/// Implement [`inner`](Self::inner), and [`rename`](Self::rename) or the operations to change.
/// [`wrap_images`] puts it into a runtime.
///
/// ```
/// # #[cfg(feature = "simulated")]
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
/// #     .build().unwrap().block_on(async {
/// use luthier_runtime::{ImageService, ImageWrapper, PullRequest, Simulated, wrap_images};
/// use std::sync::Arc;
///
/// #[derive(Debug)]
/// struct Mirrored(Arc<dyn ImageService>);
///
/// impl ImageWrapper for Mirrored {
///     fn inner(&self) -> &dyn ImageService {
///         &*self.0
///     }
///
///     fn rename(&self, image: &str) -> String {
///         format!("mirror.example/{image}")
///     }
/// }
///
/// let runtime = wrap_images(Simulated::new(luthier_env::Env::simulated(1)), Mirrored)?;
/// let images = runtime.images().unwrap();
/// images.pull(&PullRequest::new("web")).await?;
/// assert_eq!(images.list().await?[0].tags, ["mirror.example/web"]);
/// # luthier_runtime::Result::Ok(()) }).unwrap();
/// ```
///
/// # Expected flow
/// A node agent calls `status` with the name in the pod's spec, and `pull` if the image is absent.
/// It passes the resulting ID as [`image_id`](crate::ContainerConfig::image_id), and that image
/// runs. The container's status keeps the name of the spec, and shows the image by its ID.
#[async_trait]
pub trait ImageWrapper: Debug + Send + Sync + 'static {
    /// Returns the service that gets the operations which are not overridden.
    fn inner(&self) -> &dyn ImageService;

    /// Returns the name to use in place of `image`, in the default `pull`, `status`, `remove` and
    /// `mount`. It must depend on `image` alone.
    ///
    /// The result is ignored for the ID of an image that is present, and so for a host program,
    /// which is its own ID. A pull's credentials are dropped if the registry changes, because they
    /// were chosen for the original one.
    fn rename(&self, image: &str) -> String {
        image.to_owned()
    }

    /// See [`ImageService::pull`].
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        let mut renamed = request.clone();
        renamed.image = resolve(self, &request.image).await?;
        if registry(&renamed.image) != registry(&request.image) {
            renamed.auth = None;
            renamed.node_auth = false;
        }
        self.inner().pull(&renamed).await
    }

    /// See [`ImageService::status`].
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        let image = resolve(self, image).await?;
        self.inner().status(&image).await
    }

    /// See [`ImageService::list`].
    async fn list(&self) -> Result<Vec<Image>> {
        self.inner().list().await
    }

    /// See [`ImageService::remove`].
    async fn remove(&self, image: &str) -> Result<()> {
        let image = resolve(self, image).await?;
        self.inner().remove(&image).await
    }

    /// See [`ImageService::usage`].
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        self.inner().usage().await
    }

    /// See [`ImageService::mount`].
    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        let image = resolve(self, image).await?;
        self.inner().mount(&image, target).await
    }

    /// See [`ImageService::can_mount`].
    fn can_mount(&self) -> bool {
        self.inner().can_mount()
    }
}

/// Returns `runtime` with the wrapper that `wrap` makes around its image service.
///
/// The result lacks each [handler](ContainerRuntime::handler) that has another image service,
/// whose pods would bypass the wrapper. So wrap the runtimes of a [`Router`](crate::Router) one by
/// one.
///
/// # Errors
/// [`ErrorKind::Unsupported`] if the runtime has no image service.
pub fn wrap_images<W: ImageWrapper>(
    runtime: impl ContainerRuntime,
    wrap: impl FnOnce(Arc<dyn ImageService>) -> W,
) -> Result<Arc<dyn ContainerRuntime>> {
    let runtime: Arc<dyn ContainerRuntime> = Arc::new(runtime);
    let own = ImagesOf(runtime.clone());
    own.service()?;

    let images = Service(Box::new(wrap(Arc::new(own))));
    Ok(Arc::new(Wrapped(WithImages { runtime, images })))
}

/// Returns the name under which the inner service has `image`. IDs have no form that is common to
/// all runtimes, so the service is asked.
async fn resolve<W: ImageWrapper + ?Sized>(wrapper: &W, image: &str) -> Result<String> {
    let renamed = wrapper.rename(image);
    if renamed == image {
        return Ok(renamed);
    }
    match wrapper.inner().status(image).await {
        Ok(Some(found)) if found.id == image => Ok(found.id),
        // The original may be an alias, in a form that the service rejects.
        Err(error) if !matches!(error.kind, ErrorKind::Image(..) | ErrorKind::Unsupported(_)) => {
            Err(error)
        }
        _ => Ok(renamed),
    }
}

/// Returns the registry of a name, or the whole name if it is no image reference.
fn registry(image: &str) -> String {
    let reference = image.parse::<ImageReference>();
    reference.map_or_else(|_| image.to_owned(), |reference| reference.registry)
}

/// A runtime with another image service.
#[derive(Debug)]
struct WithImages {
    runtime: Arc<dyn ContainerRuntime>,
    images: Service,
}

impl RuntimeWrapper for WithImages {
    fn inner(&self) -> &dyn ContainerRuntime {
        &*self.runtime
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(&self.images)
    }

    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        let mut handler = self.runtime.handler(name)?;
        if !std::ptr::addr_eq(handler.images?, self.runtime.images()?) {
            return None;
        }
        handler.images = Some(&self.images);
        Some(handler)
    }
}

/// The [`ImageService`] of an [`ImageWrapper`].
#[derive(Debug)]
struct Service(Box<dyn ImageWrapper>);

#[async_trait]
impl ImageService for Service {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.0.pull(request).await
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        self.0.status(image).await
    }
    async fn list(&self) -> Result<Vec<Image>> {
        self.0.list().await
    }
    async fn remove(&self, image: &str) -> Result<()> {
        self.0.remove(image).await
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        self.0.usage().await
    }
    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        self.0.mount(image, target).await
    }
    fn can_mount(&self) -> bool {
        self.0.can_mount()
    }
}

/// An owned handle to the image service that a runtime only lends.
#[derive(Debug)]
struct ImagesOf(Arc<dyn ContainerRuntime>);

impl ImagesOf {
    fn service(&self) -> Result<&dyn ImageService> {
        self.0.images().ok_or_else(|| {
            let kind = ErrorKind::Unsupported("the runtime has no image service".into());
            Error::new(kind, "wrap the images of", &self.0.capabilities().name)
        })
    }
}

#[async_trait]
impl ImageService for ImagesOf {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.service()?.pull(request).await
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        self.service()?.status(image).await
    }
    async fn list(&self) -> Result<Vec<Image>> {
        self.service()?.list().await
    }
    async fn remove(&self, image: &str) -> Result<()> {
        self.service()?.remove(image).await
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        self.service()?.usage().await
    }
    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        self.service()?.mount(image, target).await
    }
    fn can_mount(&self) -> bool {
        self.0.images().is_some_and(|images| images.can_mount())
    }
}

#[cfg(test)]
#[cfg(feature = "simulated")]
mod tests;
