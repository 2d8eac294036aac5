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
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (subject, source) = (&self.subject, &self.source);
        match self.kind {
            ErrorKind::InvalidName => write!(f, "`{subject}` is not a valid DNS name: {source}"),
            ErrorKind::Bind => write!(f, "the DNS server cannot listen on {subject}: {source}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}
