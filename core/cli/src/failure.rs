//! The error of a command.

use crate::terms;
use luthier_env::Message;
use std::{error::Error, fmt};

/// The result of a command.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// A message for the user. Text converts to it, and so does an error with all its causes.
#[derive(Debug)]
pub(crate) struct Failure {
    message: String,
    /// The settings that are at fault, the likeliest first.
    subjects: Vec<Subject>,
}

/// A setting that a [`Failure`] is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A flag, by its name without dashes.
    Flag(String),
    /// One value of a flag that can have several.
    Item { flag: &'static str, value: String },
    /// The flag that has this path or URL as its value.
    Input(String),
}

impl Failure {
    /// Creates a failure that is about `flags`.
    pub(crate) fn of(flags: &[&str], message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            subjects: flags.iter().copied().map(Subject::flag).collect(),
        }
    }

    /// Adds a subject after those that are known.
    pub(crate) fn about(mut self, subject: Subject) -> Self {
        self.subjects.push(subject);
        self
    }

    pub(crate) fn subjects(&self) -> &[Subject] {
        &self.subjects
    }
}

impl Subject {
    pub(crate) fn flag(name: &str) -> Self {
        Self::Flag(name.to_owned())
    }

    pub(crate) fn item(flag: &'static str, value: &str) -> Self {
        let value = value.to_owned();
        Self::Item { flag, value }
    }
}

/// The subjects are the flags of the terms that a library's error carries.
impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    fn from(error: E) -> Self {
        let message = Message::from_error(&*error.into());
        let remedies = message.remedies().iter();
        let flags = Vec::from_iter(remedies.filter_map(|remedy| terms::flag_of(remedy.term())));
        Self::of(&flags, message.as_str())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Names the flag or file that an error is about.
pub(crate) trait Context<T> {
    /// Puts `subject` and a colon before the error's message.
    fn context(self, subject: impl fmt::Display) -> Outcome<T>;

    /// Makes the flag `name` a subject of the error, and leaves the message as it is.
    fn of_flag(self, name: &str) -> Outcome<T>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, subject: impl fmt::Display) -> Outcome<T> {
        self.map_err(|error| {
            let failure = error.into();
            let message = format!("{subject}: {failure}");
            Failure { message, ..failure }
        })
    }

    fn of_flag(self, name: &str) -> Outcome<T> {
        self.map_err(|error| error.into().about(Subject::flag(name)))
    }
}
