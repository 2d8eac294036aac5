//! The errors of compilation and evaluation, in the words of cel-go.

use std::{fmt::Write, sync::Arc};

const MAX_ISSUES: usize = 20;
/// The longest line of source that an error repeats.
const MAX_SNIPPET_BYTES: usize = 4 << 10;

/// The failure of an evaluation.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: Arc<str>,
}

/// The cause of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The evaluation exceeded the limit for one expression.
    CostLimit,
    /// The evaluation exceeded what was left of its budget.
    OutOfBudget,
    /// The evaluation needs a decision of the authorizer, and must be repeated with it.
    Pending,
    /// The evaluation read a value from [`Error::unevaluated`], and must be repeated with the real one.
    Unevaluated(usize),
    /// A dynamic value has a type that an operator or function does not accept.
    NoSuchOverload,
    /// Any other cause, such as a missing key.
    Failed,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: &str) -> Self {
        Self {
            kind,
            message: luthier_object::limits::abridged(message, MAX_SNIPPET_BYTES).into(),
        }
    }

    /// Creates an error of the kind `Failed`.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, &message.into())
    }

    /// Creates the placeholder of a value that is computed when it is first read. No operator absorbs
    /// this error.
    pub fn unevaluated(key: usize) -> Self {
        Self::new(
            ErrorKind::Unevaluated(key),
            "a variable is not evaluated yet",
        )
    }

    pub(crate) fn no_such_overload() -> Self {
        Self::new(ErrorKind::NoSuchOverload, "no such overload")
    }

    pub(crate) fn cost_limit() -> Self {
        Self::new(
            ErrorKind::CostLimit,
            "operation cancelled: actual cost limit exceeded",
        )
    }

    /// Returns the error for a bound that Kubernetes does not have.
    pub(crate) fn exceeded(bound: &str) -> Self {
        Self::new(
            ErrorKind::CostLimit,
            &format!("{}: {bound}", Self::cost_limit()),
        )
    }

    pub(crate) fn pending() -> Self {
        Self::new(ErrorKind::Pending, "an authorization check is pending")
    }

    /// Returns the cause.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the error ends the evaluation. `false && e` absorbs any other.
    pub(crate) fn is_fatal(&self) -> bool {
        !matches!(self.kind, ErrorKind::NoSuchOverload | ErrorKind::Failed)
    }
}

/// One fault in the source of an expression.
#[derive(Debug)]
pub(crate) struct Issue {
    pub(crate) offset: usize,
    pub(crate) message: String,
}

/// The faults of an expression that does not compile, each with its line and column.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct CompileError(String);

impl CompileError {
    pub(crate) fn out_of_allowance() -> Self {
        Self(crate::allowance::EXHAUSTED.to_owned())
    }

    pub(crate) fn new(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);
        let mut text = String::new();
        for Issue { offset, message } in issues.into_iter().take(MAX_ISSUES) {
            let before = &source[..source.floor_char_boundary(offset)];
            let start = before.rfind('\n').map_or(0, |end| end + 1);
            let line = before.matches('\n').count() + 1;
            let column = before[start..].chars().count();
            let _ = write!(text, "\nERROR: <input>:{line}:{}: {message}", column + 1);
            let snippet = source[start..].lines().next().unwrap_or_default();
            if snippet.len() <= MAX_SNIPPET_BYTES {
                let _ = write!(text, "\n | {snippet}\n | {}^", ".".repeat(column));
            }
        }
        Self(text.trim_start().to_owned())
    }
}
