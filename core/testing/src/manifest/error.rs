//! The reasons why manifests cannot be read.

use std::{fmt, io, path::PathBuf, process::ExitStatus};

/// An `origin` names a file, or the command that renders one.
pub(super) enum ReadError {
    /// The path is YAML itself.
    TextAsPath,
    Unreadable {
        path: PathBuf,
        cause: io::Error,
    },
    Malformed {
        origin: String,
        fault: String,
    },
    /// The parser's message, which names the origin and the object.
    InvalidObject(String),
    InvalidKustomization(Box<Self>),
    MissingProgram {
        origin: String,
        program: String,
        needed_by: String,
    },
    NotStarted {
        origin: String,
        cause: io::Error,
    },
    ProgramFailed {
        origin: String,
        status: ExitStatus,
        stderr: String,
    },
}

impl ReadError {
    pub(super) fn malformed(origin: impl ToString, fault: impl ToString) -> Self {
        Self::Malformed {
            origin: origin.to_string(),
            fault: fault.to_string(),
        }
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TextAsPath => f.write_str("expected a path, not text; use apply_yaml for that"),
            Self::Unreadable { path, cause } => {
                write!(f, "cannot read {}: {cause}", path.display())
            }
            Self::Malformed { origin, fault } => write!(f, "{origin}: {fault}"),
            Self::InvalidObject(message) => f.write_str(message),
            Self::InvalidKustomization(cause) => write!(
                f,
                "{cause}; expected a file that `kubectl kustomize` accepts"
            ),
            Self::MissingProgram {
                origin,
                program,
                needed_by,
            } => write!(
                f,
                "cannot run {origin}: {program} is not on PATH, and {needed_by} needs it; install \
                 {program}, or apply manifests that are already rendered"
            ),
            Self::NotStarted { origin, cause } => write!(f, "cannot run {origin}: {cause}"),
            Self::ProgramFailed {
                origin,
                status,
                stderr,
            } => write!(f, "{origin} failed ({status}): {}", stderr.trim()),
        }
    }
}

/// The test harness prints an error with `Debug`.
impl fmt::Debug for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for ReadError {}
