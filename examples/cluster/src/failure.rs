//! The error of a command.

use std::{error::Error, fmt};

/// The result of a command.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// A message for the user. Text converts to it, and so does an error with all its causes.
#[derive(Debug)]
pub(crate) struct Failure(String);

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(luthier::env::error_chain(&*error.into()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Names the flag or file that an error is about.
pub(crate) trait Context<T> {
    /// Puts `subject` and a colon before the error's message.
    fn context(self, subject: impl fmt::Display) -> Outcome<T>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, subject: impl fmt::Display) -> Outcome<T> {
        self.map_err(|error| Failure(format!("{subject}: {}", error.into())))
    }
}
