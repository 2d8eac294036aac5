//! The error returned when an API server cannot start.

use luthier_env::Message;
use std::{
    error::Error,
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

/// The error returned when an [`ApiServer`](crate::ApiServer) cannot start.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
/// Two errors are equal if they differ at most in their source.
#[derive(Clone, Debug)]
pub struct BuildError {
    kind: BuildErrorKind,
    op: &'static str,
    subject: String,
    /// The cause, if it is not an error of its own.
    detail: Option<Message>,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The category of a [`BuildError`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BuildErrorKind {
    /// A setting of the [`Builder`](crate::Builder) is invalid.
    InvalidConfig,
    /// The key that signs service account tokens could not be generated.
    Crypto,
    /// The built-in objects could not be written to the store.
    Store,
    /// The environment was killed, or its runtime is shutting down.
    Stopped,
}

impl BuildError {
    pub(crate) fn new(kind: BuildErrorKind, op: &'static str, subject: impl fmt::Display) -> Self {
        Self {
            kind,
            op,
            subject: subject.to_string(),
            detail: None,
            source: None,
        }
    }

    pub(crate) fn with_detail(mut self, detail: impl Into<Message>) -> Self {
        self.detail = Some(detail.into());
        self
    }

    /// Attaches the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> BuildErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `advertise`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation, such as an address.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl PartialEq for BuildError {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.op, &self.subject, &self.detail)
            == (other.kind, other.op, &other.subject, &other.detail)
    }
}

impl Eq for BuildError {}

// Callers may rely on these traits, which `dyn Error` lacks. The source is never modified.
impl UnwindSafe for BuildError {}
impl RefUnwindSafe for BuildError {}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}", self.op, self.subject)?;
        match &self.detail {
            Some(detail) => write!(f, ": {detail}"),
            None => Ok(()),
        }
    }
}

impl Error for BuildError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|e| e as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_object::status::Status;

    #[test]
    fn error_shows_its_cause_once_in_a_chain() {
        let cause = Status::bad_request("no space left");
        let expected = format!("cannot create a Service: {cause}");
        let error = BuildError::new(BuildErrorKind::Store, "create", "a Service");
        let error = error.with_source(cause);
        assert_eq!((error.op(), error.subject()), ("create", "a Service"));
        assert_eq!(error.to_string(), "cannot create a Service");
        assert_eq!(luthier_env::error_chain(&error), expected);
    }
}
