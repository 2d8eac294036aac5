use std::{fmt, sync::Arc};

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A name is not a valid DNS name.
    InvalidName,
    /// The server's address cannot be bound.
    Bind,
}

/// A failure to set up a zone, a Service or a server.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
///
/// # Examples
///
/// ```
/// let error = luthier_net_dns::Zone::new("").unwrap_err();
/// assert_eq!(error.op(), "parse");
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    subject: String,
    source: Arc<dyn std::error::Error + Send + Sync>,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        subject: impl fmt::Display,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self {
            kind,
            subject: subject.to_string(),
            source: source.into().into(),
        }
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed: `parse` or `bind`.
    pub fn op(&self) -> &'static str {
        match self.kind {
            ErrorKind::InvalidName => "parse",
            ErrorKind::Bind => "bind",
        }
    }

    /// Returns the name or address that the error is about.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Replaces the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Arc::new(source);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = &self.subject;
        match self.kind {
            ErrorKind::InvalidName => write!(f, "`{subject}` is not a valid DNS name"),
            ErrorKind::Bind => write!(f, "the DNS server cannot listen on {subject}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}
