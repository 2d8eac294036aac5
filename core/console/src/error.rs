//! The error of a page or an action.

use luthier_env::error_chain;
use std::fmt;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// A failure, with a message for the user.
#[derive(Clone, Debug)]
pub struct Error {
    /// The HTTP status code.
    pub(crate) code: u16,
    pub(crate) message: String,
    op: &'static str,
    subject: &'static str,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The credentials are missing, invalid or expired.
    Unauthorized,
    /// The user lacks a permission.
    Forbidden,
    /// The object or the page does not exist.
    NotFound,
    /// The request is invalid, or conflicts with the cluster's state.
    Invalid,
    /// The API is unreachable, or a limit is reached. A later attempt may succeed.
    Unavailable,
}

impl Error {
    pub(crate) fn new(code: u16, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            code,
            message,
            op: "serve",
            subject: "page",
        }
    }

    pub(crate) fn of_login_link(self) -> Self {
        Self {
            op: "create",
            subject: "login link",
            ..self
        }
    }

    /// Marks a failure that follows an accepted write, which the user must not take for a refusal.
    pub(crate) fn after_write(self) -> Self {
        let message = format!("The API accepted the request, but {}", self.message);
        Self { message, ..self }
    }

    /// Returns the operation that failed.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation.
    pub fn subject(&self) -> &str {
        self.subject
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(400, message)
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        match self.code {
            401 => ErrorKind::Unauthorized,
            403 => ErrorKind::Forbidden,
            404 => ErrorKind::NotFound,
            408 | 410 | 429 | 500.. => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid,
        }
    }

    pub(crate) fn title(&self) -> &'static str {
        match self.kind() {
            ErrorKind::Unauthorized => "Not logged in",
            ErrorKind::Forbidden => "Forbidden",
            ErrorKind::NotFound => "Not found",
            ErrorKind::Invalid => "Rejected",
            ErrorKind::Unavailable => "Unavailable",
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        if let kube::Error::Service(cause) = &error
            && let Some(own) = cause.downcast_ref::<Self>()
        {
            return own.clone();
        }
        match error {
            kube::Error::Api(status) => Self::new(status.code, status.message),
            other => Self::new(
                502,
                format!("cannot reach the API: {}", error_chain(&other)),
            ),
        }
    }
}
