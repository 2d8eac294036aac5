//! The failure of an HTTP request.

use crate::strict::Mistake;
use http::StatusCode;
use luthier_env::error_chain;
use luthier_orchestrator::fleet::{self, ErrorKind};
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt;

/// The failure of an HTTP request: a status, and a message for the caller.
///
/// The errors of a fleet's client and of its store convert into it, so a route can use `?`.
#[derive(Clone, Debug)]
pub struct ApiError {
    pub(crate) status: StatusCode,
    message: String,
    field: Option<String>,
}

/// The cause of a failure.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ApiError")]
pub(crate) struct ErrorView {
    /// The HTTP status.
    status: u16,
    message: String,
    /// The path of the field that is wrong, if the body was.
    field: Option<String>,
}

impl ApiError {
    /// Creates an error with a status from 400 to 599. Any other becomes 500.
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(status).ok();
        let status = status.filter(|it| it.is_client_error() || it.is_server_error());
        Self {
            status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            message: message.into(),
            field: None,
        }
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> u16 {
        self.status.as_u16()
    }

    pub(crate) fn not_found(what: &str, name: &str) -> Self {
        Self::new(404, format!("there is no {what} {name:?}"))
    }

    pub(crate) fn stale(name: &str) -> Self {
        let why = format!("{name} is not at the revision in If-Match; read it again");
        Self::new(412, why)
    }

    pub(crate) fn gone() -> Self {
        let why = "the history from this position was compacted or restored; list again";
        Self::new(410, why)
    }
}

impl From<fleet::Error> for ApiError {
    fn from(error: fleet::Error) -> Self {
        let status = match error.kind() {
            ErrorKind::Invalid => 422,
            ErrorKind::Denied | ErrorKind::Revoked => 403,
            ErrorKind::NotFound => 404,
            ErrorKind::Exists | ErrorKind::Conflict => 409,
            ErrorKind::Unavailable => 503,
            // The store is full, or a driver has refused. A 500 would blame the server's own code.
            _ => 502,
        };
        Self::new(status, error_chain(&error))
    }
}

impl From<luthier_store::Error> for ApiError {
    fn from(error: luthier_store::Error) -> Self {
        use luthier_store::ErrorKind::{Compacted, Future};
        match error.kind() {
            Compacted { .. } | Future { .. } => Self::gone(),
            _ => fleet::Error::from(error).into(),
        }
    }
}

impl From<Mistake> for ApiError {
    fn from(mistake: Mistake) -> Self {
        Self {
            field: (!mistake.path.is_empty()).then(|| mistake.field()),
            ..Self::new(422, mistake.to_string())
        }
    }
}

impl From<ApiError> for ErrorView {
    fn from(error: ApiError) -> Self {
        Self {
            status: error.status(),
            message: error.message,
            field: error.field,
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ApiError {}
