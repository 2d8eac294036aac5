//! A fault of the machine's set-up, with its remedy.

use std::fmt;

/// A fault that only the machine's operator can remove. It displays as `cause; remedy`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Obstacle {
    /// The fault.
    pub cause: String,
    /// The action that removes it.
    pub remedy: &'static str,
}

impl Obstacle {
    pub(crate) fn new(cause: impl Into<String>, remedy: &'static str) -> Self {
        let cause = cause.into();
        Self { cause, remedy }
    }

    /// Returns the obstacle that has caused `error`, if one has.
    pub fn of(error: &luthier_net::Error) -> Option<&Self> {
        error.source.as_deref()?.downcast_ref()
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl std::error::Error for Obstacle {}
