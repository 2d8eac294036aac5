//! The error of this crate: a cause, and a remedy where the user has one.

use luthier_env::Message;
use std::{fmt, io};

/// A failure, or something that the machine lacks. It displays as the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    cause: String,
    remedy: Option<Message>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The user may not create the namespaces, or has no privileges in them. The process is
    /// unchanged.
    Forbidden,
    /// Only the user's own ID can be mapped.
    NoSubordinateIds,
    /// No cgroup v2 is delegated to the user.
    NoDelegation,
    /// Neither pasta nor slirp4netns can run.
    NoGateway,
    /// A file, a process or a system call has failed.
    Failed,
}

impl Error {
    pub(crate) fn lack(
        kind: ErrorKind,
        cause: impl Into<String>,
        remedy: impl Into<Message>,
    ) -> Self {
        Self {
            kind,
            cause: cause.into(),
            remedy: Some(remedy.into()),
        }
    }

    pub(crate) fn failed(cause: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Failed,
            cause: cause.into(),
            remedy: None,
        }
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns what has gone wrong, and what follows from it.
    pub fn cause(&self) -> &str {
        &self.cause
    }

    /// Returns what the user or the machine's administrator can do about it.
    pub fn remedy(&self) -> Option<&str> {
        self.remedy.as_deref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}: {remedy}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

impl std::error::Error for Error {}

/// Returns a function that prefixes an error with the step that failed.
pub(crate) fn during<E: Into<io::Error>>(step: impl fmt::Display) -> impl FnOnce(E) -> Error {
    move |error| Error::failed(format!("cannot {step}: {}", error.into()))
}
