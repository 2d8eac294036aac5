//! The error of a flag's parser.

use std::{error::Error, fmt};

/// The reason why a value is refused. clap adds the flag and the value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidValue(String);

impl InvalidValue {
    pub(crate) fn new(reason: impl fmt::Display) -> Self {
        Self(reason.to_string())
    }

    /// Describes `error` with its causes, which clap would leave out.
    pub(crate) fn caused(error: impl Error + 'static) -> Self {
        Self(luthier_env::error_chain(&error))
    }
}

impl From<&str> for InvalidValue {
    fn from(reason: &str) -> Self {
        Self::new(reason)
    }
}

impl fmt::Display for InvalidValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for InvalidValue {}
