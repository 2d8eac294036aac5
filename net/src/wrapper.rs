//! [`NetworkWrapper`], which changes some operations of a plugin and passes on the rest.

use crate::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, NetworkPlugin, NodeRanges,
    Result,
};
use async_trait::async_trait;
use std::{collections::BTreeSet, fmt::Debug};

/// A [`NetworkPlugin`] whose operations default to those of an inner plugin.
///
/// Implement [`inner`](Self::inner) and the operations to change. [`Wrapped`] makes a plugin of it.
///
/// ```
/// use luthier_net::{
///     Error, ErrorKind, MemoryIpam, NetworkPlugin, NetworkWrapper, Result, Simulated, Wrapped,
/// };
/// use std::sync::Arc;
///
/// #[derive(Debug)]
/// struct NeverReady(Simulated);
///
/// #[async_trait::async_trait]
/// impl NetworkWrapper for NeverReady {
///     fn inner(&self) -> &dyn NetworkPlugin {
///         &self.0
///     }
///
///     async fn status(&self) -> Result<()> {
///         Err(Error::new(ErrorKind::Unsupported("planted".into()), "check", "the network"))
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let addresses = Arc::new(MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]));
/// let plugin = Wrapped(NeverReady(Simulated::new(addresses)));
/// assert!(plugin.status().await.is_err());
/// assert!(plugin.teardown().await.is_ok());
/// # });
/// ```
#[async_trait]
pub trait NetworkWrapper: Debug + Send + Sync + 'static {
    /// Returns the plugin that gets the operations which are not overridden.
    fn inner(&self) -> &dyn NetworkPlugin;

    /// See [`NetworkPlugin::capabilities`].
    fn capabilities(&self) -> Capabilities {
        self.inner().capabilities()
    }

    /// See [`NetworkPlugin::status`].
    async fn status(&self) -> Result<()> {
        self.inner().status().await
    }

    /// See [`NetworkPlugin::attach`].
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        self.inner().attach(request).await
    }

    /// See [`NetworkPlugin::check`].
    async fn check(&self, attachment: &Attachment) -> Result<()> {
        self.inner().check(attachment).await
    }

    /// See [`NetworkPlugin::detach`].
    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        self.inner().detach(key, place, attachment).await
    }

    /// See [`NetworkPlugin::gc`].
    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        self.inner().gc(live).await
    }

    /// See [`NetworkPlugin::configure`].
    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        self.inner().configure(ranges).await
    }

    /// See [`NetworkPlugin::teardown`].
    async fn teardown(&self) -> Result<()> {
        self.inner().teardown().await
    }
}

/// The [`NetworkPlugin`] of a [`NetworkWrapper`].
#[derive(Clone, Debug)]
pub struct Wrapped<W>(pub W);

#[async_trait]
impl<W: NetworkWrapper> NetworkPlugin for Wrapped<W> {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }
    async fn status(&self) -> Result<()> {
        self.0.status().await
    }
    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        self.0.attach(request).await
    }
    async fn check(&self, attachment: &Attachment) -> Result<()> {
        self.0.check(attachment).await
    }
    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        self.0.detach(key, place, attachment).await
    }
    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        self.0.gc(live).await
    }
    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        self.0.configure(ranges).await
    }
    async fn teardown(&self) -> Result<()> {
        self.0.teardown().await
    }
}
