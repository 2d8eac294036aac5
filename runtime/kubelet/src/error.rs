//! The error type of this crate.

use luthier_kube::ApiError;
use std::{error::Error as StdError, fmt, sync::Arc};

/// A `Result` with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error that prevents a kubelet from starting, or its volumes from being unmounted.
#[derive(Clone, Debug)]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The operation, such as `register`.
    pub op: &'static str,
    /// The node, path or address that the operation was applied to.
    pub subject: String,
    /// The underlying error, if any.
    pub source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another agent has registered a Node with this name. Choose another name, or delete that
    /// Node.
    NameTaken,
    /// The API server rejected the agent's request.
    Refused,
    /// A directory or file cannot be used.
    Disk,
    /// The server cannot listen, or its certificates cannot be used.
    Server,
    /// A setting of the [`Builder`](crate::Builder) is invalid.
    InvalidConfig,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, op: &'static str, subject: impl Into<String>) -> Self {
        Self {
            kind,
            op,
            subject: subject.into(),
            source: None,
        }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `register`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the node, path or address that the operation was applied to.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Sets the underlying error.
    #[must_use]
    pub fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the HTTP status code of the API server's error response, if any.
    pub(crate) fn api_status(&self) -> Option<u16> {
        let source = self.source.as_ref()?;
        source.downcast_ref::<kube::Error>()?.status()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.kind {
            ErrorKind::NameTaken => {
                "another agent has registered a node with this name; choose another name, or delete that node first"
            }
            ErrorKind::Refused => "the API request failed",
            ErrorKind::Disk => "file system error",
            ErrorKind::Server => "the kubelet's server cannot start",
            ErrorKind::InvalidConfig => "invalid setting",
        };
        write!(f, "{} {}: {why}", self.op, self.subject)?;
        match &self.source {
            Some(source) => match source.downcast_ref() {
                Some(kube::Error::Api(status)) => write!(f, ": {}", status.message),
                _ => write!(f, ": {}", luthier_core::error_chain(&**source)),
            },
            None => Ok(()),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_ref().map(|s| &**s as _)
    }
}
