mod reference;

pub use reference::ImageReference;

use crate::{Result, options::options};
use async_trait::async_trait;
use std::{fmt::Debug, path::PathBuf, sync::Arc};

/// Where images come from and are kept.
#[async_trait]
pub trait ImageService: Debug + Send + Sync + 'static {
    /// Sees to it that the image is there, and answers its id. Brings it anew even if one of that name is there.
    /// Several calls for one image share the work. Dropping the call may or may not end it.
    ///
    /// # Errors
    /// [`ErrorKind::Image`](crate::ErrorKind::Image).
    async fn pull(&self, request: &PullRequest) -> Result<String>;

    /// The image of that name, digest or id, if it is there.
    async fn status(&self, image: &str) -> Result<Option<Image>>;

    /// All that are there.
    async fn list(&self) -> Result<Vec<Image>>;

    /// Takes away one name, or all of an image if given its id. What is not there is no error; containers that use it go on.
    async fn remove(&self, image: &str) -> Result<()>;

    /// The file systems on which images lie.
    async fn usage(&self) -> Result<Vec<FsUsage>>;
}

options! {
    /// A pull.
    PullRequest(
        /// As the pod's spec says it.
        image: String,
    ) {
        /// For the registry.
        auth / with_auth: Option<Auth>,
        /// Called with what is done and what there is to do.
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
    /// User and password.
    Basic(String, String),
    /// A token that the registry gave.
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

/// How far a pull is, in bytes; a total of 0 is unknown.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Fetched.
    pub done: u64,
    /// To fetch.
    pub total: u64,
}

/// A function that is told of progress. It must not block.
#[derive(Clone)]
pub struct OnProgress(Arc<dyn Fn(Progress) + Send + Sync>);

impl OnProgress {
    /// Wraps the function.
    pub fn new(f: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Arc::new(f))
    }
    /// Tells it.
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
    /// An image that is there.
    Image(
        /// Its digest, or what stands for it.
        id: String,
    ) {
        /// Full names with their tags.
        tags / with_tags: Vec<String>,
        /// Full names with their digests.
        digests / with_digests: Vec<String>,
        /// Bytes on disk.
        size / with_size: u64,
        /// The user that it runs as: a number or a name, perhaps with `:group`; root when empty.
        user / with_user: String,
        /// Whether the name it was looked up by was only ever pulled with a pod's credentials.
        /// Another pod may then use it only after a pull with its own, which may be
        /// [`local_only`](PullRequest::local_only).
        needs_credentials / with_needs_credentials: bool,
    }
}

/// A file system and how full it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FsUsage {
    /// Where.
    pub path: PathBuf,
    /// Bytes that images use.
    pub used: u64,
    /// Bytes in all.
    pub capacity: u64,
    /// Bytes that are free.
    pub available: u64,
    /// Inodes in all.
    pub inodes: u64,
    /// Inodes that are free.
    pub inodes_free: u64,
}

impl FsUsage {
    /// An empty one.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            ..Self::default()
        }
    }
}
