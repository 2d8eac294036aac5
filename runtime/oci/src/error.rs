//! The internal error of image operations, before the operation and the image are attached.

use luthier_runtime::{Error, ErrorKind, ImageFailure};
use std::{fmt::Display, io, time::Duration};

/// A failure to obtain or store an image.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct ImageError {
    pub(crate) failure: ImageFailure,
    pub(crate) why: String,
    pub(crate) transience: Transience,
}

/// The prospect that a failed request succeeds if it is repeated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Transience {
    Permanent,
    /// No connection could be made: an outage, or a wrong address.
    Unreachable,
    Transient,
    /// Transient, and the server has named the time to wait.
    RetryAfter(Duration),
}

pub(crate) type ImageResult<T> = Result<T, ImageError>;

impl ImageError {
    pub(crate) fn new(failure: ImageFailure, why: impl Into<String>) -> Self {
        Self {
            failure,
            why: why.into(),
            transience: Transience::Permanent,
        }
    }

    pub(crate) fn invalid(why: impl Into<String>) -> Self {
        Self::new(ImageFailure::Invalid, why)
    }

    pub(crate) fn registry(why: impl Into<String>) -> Self {
        Self::new(ImageFailure::Registry, why)
    }

    /// Prefixes the message with the part that failed.
    pub(crate) fn context(self, part: impl Display) -> Self {
        let why = format!("{part}: {}", self.why);
        Self { why, ..self }
    }

    pub(crate) fn with_transience(self, transience: Transience) -> Self {
        Self { transience, ..self }
    }

    pub(crate) fn into_error(self, op: &'static str, image: &str) -> Error {
        Error::new(ErrorKind::Image(self.failure, self.why), op, image)
    }
}

impl From<io::Error> for ImageError {
    fn from(e: io::Error) -> Self {
        let failure = match e.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ImageFailure::NoSpace,
            _ => ImageFailure::Invalid,
        };
        Self::new(failure, e.to_string())
    }
}

impl From<luthier_env::TaskError> for ImageError {
    fn from(_: luthier_env::TaskError) -> Self {
        Self::invalid("the work was interrupted")
    }
}
