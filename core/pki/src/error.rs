use std::{error::Error as StdError, fmt, sync::Arc};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// A PKI error: its kind, the failed operation, its subject and an optional source.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    subject: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A file could not be read or written.
    Io,
    /// The input is not valid PEM, a certificate or a token, or its signature is wrong.
    Malformed,
    /// A certificate does not match its key or CA.
    Mismatch,
    /// The cryptographic library returned an error.
    Crypto,
    /// The clock shows a date at which no key is made.
    Clock,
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

    /// Returns the operation that failed, such as `read`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation, such as a file path.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.kind {
            ErrorKind::Io => "I/O error",
            ErrorKind::Malformed => "malformed",
            ErrorKind::Mismatch => "they do not match",
            ErrorKind::Crypto => "cryptographic operation failed",
            ErrorKind::Clock => "the date is implausible",
        };
        write!(f, "{} {}: {reason}", self.op, self.subject)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|e| e as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_shows_its_cause_once_in_a_chain() {
        let error = Error::new(ErrorKind::Io, "read", "ca.pem");
        let error = error.with_source(std::io::Error::other("bad sector"));
        assert_eq!(error.to_string(), "read ca.pem: I/O error");
        let chain = luthier_env::error_chain(&error);
        assert_eq!(chain, "read ca.pem: I/O error: bad sector");
    }
}
