//! The error type of runtime and image operations.

use std::{fmt, sync::Arc};

/// The error of a runtime or image operation. It is cheap to clone.
///
/// ```
/// use luthier_runtime::{Error, ErrorKind};
///
/// let error = Error::new(ErrorKind::NotFound, "start", "c1");
/// assert_eq!(error.kind(), &ErrorKind::NotFound);
/// assert_eq!(error.to_string(), "start c1: not found");
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    /// The category of the failure.
    pub kind: ErrorKind,
    /// The operation that failed, such as `create`.
    pub op: &'static str,
    /// The object of the operation: an ID, an image or a path.
    pub subject: String,
    /// The underlying cause, if any.
    pub source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

/// The category of an [`Error`]. Each leads to a different `waiting.reason` or recovery step in the
/// node agent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The sandbox, container or image does not exist. Stop and remove operations never return
    /// this.
    #[error("not found")]
    NotFound,
    /// The runtime lacks the feature, as its [`Capabilities`](crate::Capabilities) declare.
    /// Retrying does not help.
    #[error("not supported: {0}")]
    Unsupported(String),
    /// The configuration is invalid for any runtime (`CreateContainerConfigError`).
    #[error("{0}")]
    InvalidConfig(String),
    /// The operation is invalid in the current state, such as an exec in a stopped container.
    #[error("{0}")]
    WrongState(String),
    /// The program could not be started: it is missing or not executable (`RunContainerError`).
    #[error("cannot run: {0}")]
    CannotRun(String),
    /// The image cannot be pulled or used (`ErrImagePull` and related reasons).
    #[error("{0}: {1}")]
    Image(ImageFailure, String),
    /// The runtime did not respond, so the outcome is unknown. Every operation is safe to retry.
    #[error("runtime unavailable")]
    Unavailable,
    /// The operation timed out.
    #[error("timed out")]
    Timeout,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// The reason why an image cannot be pulled or used.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImageFailure {
    /// No source has the image.
    #[error("image not found")]
    NotFound,
    /// The reference is malformed (`InvalidImageName`).
    #[error("invalid image name")]
    InvalidName,
    /// The registry requires credentials, or rejected the given ones.
    #[error("unauthorized")]
    Unauthorized,
    /// The registry is unreachable or returned an unexpected response.
    #[error("registry unavailable")]
    Registry,
    /// The content is corrupt or does not match its digest.
    #[error("invalid image")]
    Invalid,
    /// The disk is full.
    #[error("no space left")]
    NoSpace,
    /// The image has no variant for this machine's platform.
    #[error("no image for this platform")]
    WrongPlatform,
}

impl Error {
    /// Creates an error without a source.
    pub fn new(kind: ErrorKind, op: &'static str, subject: impl Into<String>) -> Self {
        Self {
            kind,
            op,
            subject: subject.into(),
            source: None,
        }
    }

    /// Attaches the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Creates an [`ErrorKind::Failed`] error with the message of `source`.
    pub fn failed(
        op: &'static str,
        subject: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self::new(ErrorKind::Failed(source.to_string()), op, subject).with_source(source)
    }

    /// Returns the category of the failure.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns the operation that failed, such as `create`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation: an ID, an image or a path.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.op, self.subject, self.kind)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let source = self.source.as_deref()?;
        match &self.kind {
            // The message already includes this source, so a printed chain would repeat it
            ErrorKind::Failed(message) if message.starts_with(&source.to_string()) => {
                source.source()
            }
            _ => Some(source),
        }
    }
}

/// The result of a runtime or image operation.
pub type Result<T> = std::result::Result<T, Error>;
