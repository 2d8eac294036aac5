//! The error returned when a part of a cluster fails to start, or an operation on it fails.

#[cfg(feature = "server")]
use crate::recorded_setting::Setting;
use luthier_env::{Message, Remedy, error_chain};
use std::{fmt, sync::Arc};

/// An error that kept a part of a cluster from starting, or an operation on it from completing.
///
/// `Display` omits the cause, if [`source`](std::error::Error::source) returns one.
/// [`error_chain`](luthier_env::error_chain) formats both, and so does `Debug`, which `main` and
/// tests print.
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
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    message: Option<Arc<Message>>,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
    #[cfg(feature = "server")]
    setting: Option<Setting>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The API server could not be configured or could not read its store.
    ApiServer,
    /// A machine could not join the cluster, or could not obtain or renew a certificate.
    Join,
    /// A builder was given an invalid value, an unknown name or conflicting settings.
    Config,
    /// The data directory is locked by another user, or a file cannot be read or written.
    DataDir,
    /// A port could not be opened.
    Listen,
    /// The store could not be opened or reached, or has stopped.
    Store,
    /// A setting, a key or the datastore differs from the one that the cluster has recorded.
    Settings,
    /// A key or a certificate could not be read or issued.
    Certificate,
    /// A request to the API failed.
    Request,
    /// The container runtime could not be started or cleaned up.
    Runtime,
    /// The pod network could not be set up or removed.
    Network,
    /// The node could not start or register.
    Node,
    /// A snapshot could not be saved, read or restored.
    Snapshot,
    /// A server could not be added to the cluster, promoted or removed.
    Member,
    /// The machine forbids user namespaces, so a node without root cannot run containers.
    Forbidden,
}

impl Error {
    /// Creates an error that displays as `text`, and keeps the terms in it as its remedies.
    #[cfg(any(feature = "api", feature = "client"))]
    pub(crate) fn message(kind: ErrorKind, text: impl fmt::Display) -> Self {
        Self {
            kind,
            op: "start",
            message: Some(Arc::new(Message::new(text))),
            source: None,
            #[cfg(feature = "server")]
            setting: None,
        }
    }

    /// Creates an error that displays as `cause` with its sources.
    #[cfg(any(
        feature = "server",
        feature = "worker",
        feature = "testing",
        all(feature = "api", feature = "controllers")
    ))]
    pub(crate) fn caused(kind: ErrorKind, cause: &dyn std::error::Error) -> Self {
        Self::message(kind, Message::from_error(cause))
    }

    /// Creates an error whose cause is a plain message.
    #[cfg(feature = "client")]
    pub(crate) fn from_message(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self::new(kind, Self::message(kind, message))
    }

    #[cfg(any(feature = "api", feature = "client"))]
    pub(crate) fn new(
        kind: ErrorKind,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind,
            op: "start",
            message: None,
            source: Some(Arc::new(source)),
            #[cfg(feature = "server")]
            setting: None,
        }
    }

    /// Creates the error of a start that a change of the recorded `setting` would get past.
    #[cfg(feature = "server")]
    pub(crate) fn conflict(setting: Setting, text: Message) -> Self {
        Self {
            setting: Some(setting),
            ..Self::message(ErrorKind::Settings, text)
        }
    }

    #[cfg(any(feature = "api", feature = "worker"))]
    pub(crate) fn with_op(self, op: &'static str) -> Self {
        Self { op, ..self }
    }
}

impl Error {
    /// Replaces the underlying cause.
    #[must_use]
    pub fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self {
            source: Some(Arc::new(source)),
            ..self
        }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `start`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the part of the cluster that failed.
    pub fn subject(&self) -> &str {
        match self.kind {
            ErrorKind::ApiServer | ErrorKind::Request => "the API server",
            ErrorKind::Join => "the agent",
            ErrorKind::Config | ErrorKind::Settings => "the configuration",
            ErrorKind::DataDir => "the data directory",
            ErrorKind::Listen => "the listener",
            ErrorKind::Store => "the store",
            ErrorKind::Certificate => "the certificates",
            ErrorKind::Runtime => "the container runtime",
            ErrorKind::Network => "the network",
            ErrorKind::Node => "the node",
            ErrorKind::Snapshot => "the snapshot",
            ErrorKind::Member => "the server",
            ErrorKind::Forbidden => "the machine",
        }
    }

    /// Returns the recorded setting over which a server refused to start, for an error of the kind
    /// [`Settings`](ErrorKind::Settings) whose remedy is
    /// [`with_changed_setting`](crate::Builder::with_changed_setting). A change can give up data:
    /// see [`Setting`].
    #[cfg(feature = "server")]
    pub fn setting(&self) -> Option<Setting> {
        self.setting
    }

    /// Returns the settings and operations that the error and its causes name, in the order of the
    /// text. Compare them with the constants in [`terms`](crate::terms).
    pub fn remedies(&self) -> Vec<Remedy> {
        Message::from_error(self).remedies().to_vec()
    }

    /// Formats the error and its sources.
    #[deprecated(since = "0.1.1", note = "use `luthier::env::error_chain`")]
    #[doc(hidden)]
    pub fn command_line_message(&self) -> String {
        error_chain(self)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.message {
            Some(message) => write!(f, "{message}"),
            None => write!(f, "{} did not start", self.subject()),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, error_chain(self))
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_is_one_line_with_the_kind_and_every_cause() {
        let error = Error::new(ErrorKind::Listen, std::io::Error::other("port in use"));
        assert_eq!(
            format!("{error:?}"),
            "Listen: the listener did not start: port in use"
        );
    }
}
