//! The image service: pulling, inspecting and removing images.

mod reference;

pub use reference::ImageReference;

use crate::{Error, ErrorKind, Result, options::options};
use async_trait::async_trait;
use std::{
    fmt::Debug,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A service that pulls and stores images, like CRI's `ImageService`.
///
/// ```
/// # #[cfg(feature = "simulated")]
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
/// #     .build().unwrap().block_on(async {
/// use luthier_runtime::{ContainerRuntime, PullRequest, Simulated};
///
/// let runtime = Simulated::new(luthier_env::Env::simulated(1));
/// let images = runtime.images().unwrap();
/// assert_eq!(images.status("nginx").await?, None);
/// let id = images.pull(&PullRequest::new("nginx")).await?;
/// assert_eq!(images.status("nginx").await?.unwrap().id, id);
/// # luthier_runtime::Result::Ok(()) }).unwrap();
/// ```
#[async_trait]
pub trait ImageService: Debug + Send + Sync + 'static {
    /// Pulls an image and returns its ID, even if an image of that name is already present.
    ///
    /// Concurrent pulls of one image share the work. Dropping the future may or may not cancel it.
    ///
    /// # Errors
    /// [`ErrorKind::Image`].
    async fn pull(&self, request: &PullRequest) -> Result<String>;

    /// Returns the image with this name, digest or ID, if it is present.
    async fn status(&self, image: &str) -> Result<Option<Image>>;

    /// Lists the images that are present.
    async fn list(&self) -> Result<Vec<Image>>;

    /// Removes one name of an image, or the whole image if given its ID.
    ///
    /// Succeeds if the image is absent. Containers that use it keep running.
    async fn remove(&self, image: &str) -> Result<()>;

    /// Returns the usage of the file systems that store images.
    async fn usage(&self) -> Result<Vec<FsUsage>>;

    /// Mounts the files of an image that is present at `target`, an empty directory on the host.
    ///
    /// The mount is read-only. Its files stay whole until the caller unmounts `target`, even if the
    /// image is removed. Does nothing if `target` is already a mount point.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] unless [`can_mount`](Self::can_mount).
    async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        let _ = target;
        let kind = ErrorKind::Unsupported("image volumes".into());
        Err(Error::new(kind, "mount", image))
    }

    /// Returns whether [`mount`](Self::mount) is supported.
    fn can_mount(&self) -> bool {
        false
    }
}

options! {
    /// A request to pull an image.
    ///
    /// ```
    /// use luthier_runtime::{Auth, PullRequest};
    ///
    /// let request = PullRequest::new("registry.example/app:1")
    ///     .with_auth(Auth::Basic("user".into(), "secret".into()));
    /// assert!(!format!("{request:?}").contains("secret"));
    /// ```
    PullRequest(
        /// The image, as written in the pod spec.
        image: String,
    ) {
        /// The registry credentials.
        auth / with_auth: Option<Auth>,
        /// Whether `auth` belongs to the node and not to a pod. Every pod may then use the image.
        /// A runtime that never sets [`needs_credentials`](Image::needs_credentials) may ignore
        /// this.
        node_auth / with_node_auth: bool,
        /// A callback that receives the pull's progress.
        progress / with_progress: Option<OnProgress>,
        /// Contacts no registry, and succeeds only if the image is present and `auth` has pulled
        /// it before. For images with [`needs_credentials`](Image::needs_credentials) only; a
        /// runtime that never sets that may ignore this.
        local_only / with_local_only: bool,
    }
}

/// Credentials for one registry.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Auth {
    /// A user name and a password.
    Basic(String, String),
    /// A bearer token issued by the registry.
    Bearer(String),
    /// An OAuth 2 refresh token, which the registry's token service exchanges for access tokens.
    Identity(String),
}

impl Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Basic(user, _) => write!(f, "Basic({user:?}, ..)"),
            Self::Bearer(_) => f.write_str("Bearer(..)"),
            Self::Identity(_) => f.write_str("Identity(..)"),
        }
    }
}

/// The progress of a pull.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of bytes fetched so far.
    pub done: u64,
    /// The total number of bytes to fetch, or 0 if unknown.
    pub total: u64,
}

/// A callback for pull progress. It must not block.
#[derive(Clone)]
pub struct OnProgress(Arc<dyn Fn(Progress) + Send + Sync>);

impl OnProgress {
    /// Wraps the function.
    pub fn new(f: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Arc::new(f))
    }
    /// Invokes the callback.
    pub fn report(&self, progress: Progress) {
        (self.0)(progress);
    }
}

impl Debug for OnProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OnProgress")
    }
}

impl PartialEq for OnProgress {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

options! {
    /// An image that is present on the node.
    Image(
        /// The image's digest, or the runtime's equivalent.
        id: String,
    ) {
        /// The repo tags: full names with a tag.
        tags / with_tags: Vec<String>,
        /// The repo digests: full names with a digest.
        digests / with_digests: Vec<String>,
        /// The size on disk in bytes.
        size / with_size: u64,
        /// The default user: an ID or a name, optionally with `:group`. Empty means root.
        user / with_user: String,
        /// Whether the name it was looked up by was only ever pulled with a pod's credentials.
        /// Another pod may then use it only after a pull with its own, which may be
        /// [`local_only`](PullRequest::local_only).
        needs_credentials / with_needs_credentials: bool,
        /// Whether the image must not be garbage-collected, as the sandbox image must not.
        pinned / with_pinned: bool,
    }
}

/// The usage of an image file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FsUsage {
    /// A path on the file system.
    pub path: PathBuf,
    /// The bytes used by images.
    pub used: u64,
    /// The capacity in bytes.
    pub capacity: u64,
    /// The available bytes.
    pub available: u64,
    /// The total number of inodes.
    pub inodes: u64,
    /// The number of free inodes.
    pub inodes_free: u64,
}

impl FsUsage {
    /// Creates a value for `path` with all counts at zero.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            ..Self::default()
        }
    }
}
