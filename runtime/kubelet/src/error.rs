//! The error type of this crate.

use luthier_kube::ApiError;
use std::{error::Error as StdError, fmt, sync::Arc};

/// A `Result` with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// Returns the error of a feature that only Linux has.
pub(crate) fn needs_linux(feature: &str) -> std::io::Error {
    let why = format!("{feature} needs Linux");
    std::io::Error::new(std::io::ErrorKind::Unsupported, why)
}

/// An error that prevents a kubelet from starting or from reporting its Node, or its volumes from
/// being unmounted.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
#[derive(Clone, Debug)]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The operation, such as `register`.
    pub op: &'static str,
    /// The node, path or address that the operation was applied to.
    pub subject: String,
    /// The underlying error, if any.
    pub source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another agent has registered a Node with this name. Choose another name, or delete that
    /// Node.
    NameTaken,
    /// The API server rejected the agent's request.
    Refused,
    /// A directory or file cannot be used.
    Disk,
    /// The server cannot listen, or its certificates cannot be used.
    Server,
    /// A setting of the [`Builder`](crate::Builder), or a container's configuration, is invalid.
    InvalidConfig,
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

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `register`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the node, path or address that the operation was applied to.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Sets the underlying error.
    #[must_use]
    pub fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the HTTP status code of the API server's error response, if any.
    pub(crate) fn api_status(&self) -> Option<u16> {
        let source = self.source.as_ref()?;
        source.downcast_ref::<kube::Error>()?.status()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.kind {
            ErrorKind::NameTaken => {
                "another agent has registered a node with this name; choose another name, or delete that node first"
            }
            ErrorKind::Refused => "the API request failed",
            ErrorKind::Disk => "file system error",
            ErrorKind::Server => "the kubelet's server cannot start",
            ErrorKind::InvalidConfig => "invalid setting",
        };
        write!(f, "{} {}: {why}", self.op, self.subject)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let source = self.source.as_deref()?;
        match source.downcast_ref::<kube::Error>() {
            // The client's error displays the status twice, the second time with `Debug`.
            Some(kube::Error::Api(status)) => Some(&**status),
            _ => Some(source),
        }
    }
}

/// Formats an error with its sources, and a response of the API server without the `Debug` text that
/// the client's error adds.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.to_string(),
        _ => luthier_env::error_chain(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_shows_its_cause_once_in_a_chain() {
        let status = r#"{"code": 403, "reason": "Forbidden", "message": "not this node"}"#;
        let cause = kube::Error::Api(serde_json::from_str(status).unwrap());
        let error = Error::new(ErrorKind::Refused, "register", "n1").with_source(cause);
        assert_eq!(error.to_string(), "register n1: the API request failed");
        assert_eq!(
            luthier_env::error_chain(&error),
            "register n1: the API request failed: not this node: Forbidden"
        );
    }
}
