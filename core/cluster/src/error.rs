//! The error returned when a part of a cluster fails to start.

use std::{fmt, sync::Arc};

/// An error that kept the API server or an agent from starting.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
///
/// ```
/// use luthier::{ErrorKind, Join, env::Env};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// # let folder = tempfile::tempdir().unwrap();
/// let join = Join::new("no-scheme:6443", "node-1", vec![], folder.path());
/// let error = join.run(&Env::real()).await.unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::Join);
/// # });
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    source: Arc<dyn std::error::Error + Send + Sync>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The API server could not be configured or could not read its store.
    ApiServer,
    /// A machine could not join the cluster, or could not obtain or renew a certificate.
    Join,
}

impl Error {
    /// Creates an error whose cause is a plain message.
    pub(crate) fn from_message(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::new(kind, Message(message.into()))
    }

    pub(crate) fn new(
        kind: ErrorKind,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind,
            source: Arc::new(source),
        }
    }

    /// Replaces the underlying cause.
    #[must_use]
    pub fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::new(self.kind, source)
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, which is always `start`.
    pub fn op(&self) -> &'static str {
        "start"
    }

    /// Returns the part of the cluster that failed to start.
    pub fn subject(&self) -> &str {
        match self.kind {
            ErrorKind::ApiServer => "the API server",
            ErrorKind::Join => "the agent",
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} did not start", self.subject())
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}

#[derive(Debug)]
struct Message(String);

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Message {}
