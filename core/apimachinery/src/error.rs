//! The error returned by every parser of this crate.

use std::{error::Error as StdError, fmt, sync::Arc};

/// A parse error. Its message is the one that Kubernetes reports for the same input.
///
/// Two errors are equal if their kind, subject and message are.
///
/// ```
/// use luthier_apimachinery::{ErrorKind, duration};
///
/// let error = duration::parse("soon").unwrap_err();
/// assert_eq!((error.kind(), error.subject()), (ErrorKind::Duration, "soon"));
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    subject: String,
    message: String,
    pub(crate) is_limit: bool,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The grammar that an input violates.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The input is not a valid duration.
    Duration,
    /// The input is not a valid cron schedule.
    Schedule,
    /// The input is not a valid resource quantity.
    Quantity,
    /// The input is not the name of a known time zone.
    TimeZone,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, subject: &str, message: impl Into<String>) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            message: message.into(),
            is_limit: false,
            source: None,
        }
    }

    /// Attaches the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the input is a quantity that only a limit of this crate rejects.
    #[doc(hidden)]
    pub fn is_limit(&self) -> bool {
        self.is_limit
    }

    /// Returns the operation that failed, which is always `parse`.
    pub fn op(&self) -> &'static str {
        "parse"
    }

    /// Returns the rejected input.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, &self.subject, &self.message) == (other.kind, &other.subject, &other.message)
    }
}

impl Eq for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|e| e as _)
    }
}
