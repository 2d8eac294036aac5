//! The error of this crate.

use luthier_env::error_chain;
use serde::{Deserialize, Serialize};
use std::{error::Error as StdError, fmt, sync::Arc};

/// The result of an operation of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a server's start, of a backup, or of a caller's request.
///
/// `Display` omits the cause, which [`error_chain`] adds.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    subject: String,
    source: Arc<dyn StdError + Send + Sync>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A value is malformed, or exceeds a bound.
    Invalid,
    /// A token, a certificate or a backup is not valid in this cluster.
    Denied,
    /// The agent was removed, or another process has taken over its identity.
    Revoked,
    /// The name or the store exists already.
    Exists,
    /// There is no such token, or a restore has lost the agent's record.
    NotFound,
    /// This server cannot decide. Another one may.
    Unavailable,
    /// The file or folder in [`Error::subject`] is damaged or a removed member's, and must be
    /// moved away.
    Damaged,
    /// The server does not start, because it has lost a part of its state.
    Lost(Loss),
    /// A disk, a key or the store failed.
    Failed,
}

/// A part of a server's state that is gone. Joining another server or restoring a backup brings it
/// back, and [accepting the loss](crate::MemberBuilder::with_accepted_loss) gives it up.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Loss {
    /// The store is missing. Accepting that starts an empty cluster with the same keys.
    Store,
    /// The store went back in time. Accepting that makes all callers accept its older data.
    History,
    /// The keys are missing, or belong to another cluster than the store. Accepting that locks out
    /// every token, agent and other server. Agents keep their names until they are removed.
    Keys,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        op: &'static str,
        subject: impl Into<String>,
        source: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> Self {
        Self {
            kind,
            op,
            subject: subject.into(),
            source: Arc::from(source.into()),
        }
    }

    /// Converts an error of a request to the store.
    pub(crate) fn store(error: luthier_store::Error) -> Self {
        use luthier_store::ErrorKind::{Invalid, NoSpace, TooLarge};
        let kind = match error.kind() {
            Invalid | NoSpace | TooLarge => ErrorKind::Failed,
            _ => ErrorKind::Unavailable,
        };
        Self::new(kind, "use", "the store", error)
    }

    /// Converts an error of the store's files.
    pub(crate) fn opening(error: luthier_store::Error) -> Self {
        use luthier_store::{
            ErrorKind::{Corrupt, Foreign, Member},
            MemberRefusal::Removed,
        };
        let kind = match error.kind() {
            Corrupt | Foreign | Member(Removed) => ErrorKind::Damaged,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, "open", "the store", error)
    }

    pub(crate) fn lost(loss: Loss, why: &str) -> Self {
        Self::new(ErrorKind::Lost(loss), "start", "the server", why)
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `restore`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation, such as a name or a file.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the text of all causes.
    pub fn reason(&self) -> String {
        error_chain(&*self.source)
    }

    /// Returns the cause, for an error that takes the place of this one.
    pub fn into_source(self) -> Arc<dyn StdError + Send + Sync> {
        self.source
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}", self.op, self.subject)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.source)
    }
}
