//! The crate's error, and the classification of errors from the API.

use std::{fmt, sync::Arc};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The reason with which a writer refuses the child of another owner.
pub(crate) const ALREADY_OWNED: &str = "AlreadyOwned";

/// An error from starting an [`Operator`](crate::Operator) or installing a
/// CustomResourceDefinition.
///
/// `Display` omits the source: print it with [`error_chain`](luthier_core::error_chain). `Debug`,
/// which `main` and tests print, includes it.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    subject: String,
    source: Arc<dyn std::error::Error + Send + Sync>,
}

/// The category of an [`Error`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting is invalid, or conflicts with another.
    Invalid,
    /// The API server rejected a request or an object.
    Rejected,
    /// The awaited state was not reached in time.
    Timeout,
    /// A port could not be opened.
    Listen,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        op: &'static str,
        subject: impl ToString,
        source: impl Into<BoxError>,
    ) -> Self {
        Self {
            kind,
            op,
            subject: subject.to_string(),
            source: source.into().into(),
        }
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the operation that failed, such as `install`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object, address or setting that the operation was about.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}", self.op, self.subject)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, luthier_core::error_chain(self))
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}

/// An extension trait that classifies errors from the Kubernetes API.
///
/// ```
/// use luthier_kube::ApiError;
///
/// let status = r#"{"code": 409, "reason": "AlreadyExists", "message": "exists"}"#;
/// let error = kube::Error::Api(serde_json::from_str(status).unwrap());
/// assert!(error.is_already_exists() && !error.is_conflict());
/// ```
pub trait ApiError {
    /// Returns the HTTP status code, if the server responded with a `Status`.
    fn status(&self) -> Option<u16>;
    /// Returns the `reason` of the `Status`, or an empty string.
    fn reason(&self) -> &str;

    /// Returns whether the object does not exist (404).
    fn is_not_found(&self) -> bool {
        self.status() == Some(404)
    }
    /// Returns whether the object changed since it was read (409). Reread it and retry.
    fn is_conflict(&self) -> bool {
        self.status() == Some(409) && self.reason() != "AlreadyExists"
    }
    /// Returns whether an object of that name already exists.
    fn is_already_exists(&self) -> bool {
        self.reason() == "AlreadyExists"
    }
    /// Returns whether [`apply_owned`](crate::Writer::apply_owned) refused a child, because another
    /// owner controls it.
    fn is_already_owned(&self) -> bool {
        self.reason() == ALREADY_OWNED
    }
    /// Returns whether a create was rejected because the namespace is terminating.
    fn is_terminating(&self) -> bool;
}

impl ApiError for kube::Error {
    fn status(&self) -> Option<u16> {
        match self {
            kube::Error::Api(s) => Some(s.code),
            _ => None,
        }
    }

    fn reason(&self) -> &str {
        match self {
            kube::Error::Api(s) => &s.reason,
            _ => "",
        }
    }

    fn is_terminating(&self) -> bool {
        let kube::Error::Api(s) = self else {
            return false;
        };
        let causes = s.details.iter().flat_map(|d| &d.causes);
        causes
            .into_iter()
            .any(|c| c.reason == "NamespaceTerminating")
    }
}
