//! The error type of this crate.

use std::{error::Error as StdError, fmt, sync::Arc};

/// A `Result` with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// The rejection of a setting.
///
/// `Display` omits the cause, which [`source`](StdError::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    subject: String,
    source: Arc<dyn StdError + Send + Sync>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The configuration of the credential providers is unreadable or invalid.
    ProviderConfig,
    /// A credential provider's program is missing or not executable.
    ProviderProgram,
    /// A Docker configuration is not JSON, or lists no registries.
    NoRegistries,
    /// The entry of one registry in a Docker configuration is malformed.
    Login,
    /// A check can never run.
    Check,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        subject: impl ToString,
        source: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> Self {
        Self {
            kind,
            subject: subject.to_string(),
            source: source.into().into(),
        }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `read`.
    pub fn op(&self) -> &'static str {
        match self.kind {
            ErrorKind::ProviderConfig | ErrorKind::NoRegistries => "read",
            ErrorKind::Login => "read the login for",
            ErrorKind::ProviderProgram | ErrorKind::Check => "run",
        }
    }

    /// Returns the path, registry or check that the operation was applied to.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the subject and the cause, for a message that names the operation itself.
    pub fn detail(&self) -> String {
        format!("{}: {}", self.subject, self.source)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}", self.op(), self.subject)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.source)
    }
}
