//! The errors of the built-in commands.

use std::{
    error::Error,
    fmt, io,
    path::{Path, PathBuf},
};

/// The error of a command, or of a hook of a [`Program`](crate::Program). It is printed with its
/// causes, and the exit code is 1. An [`io::Error`] of a closed pipe ends the program quietly.
pub type CommandError = Box<dyn Error + Send + Sync>;

pub(crate) type Result<T = (), E = CommandError> = std::result::Result<T, E>;

#[derive(Debug)]
pub(super) enum Failure {
    /// An operation on a file has failed.
    File(&'static str, PathBuf, io::Error),
    /// A variable has a value that cannot be used.
    Variable(String, String),
    /// The program leaves out a command that does not exist.
    NotBuiltIn(&'static str),
    /// A machine or a kind is not among those that exist.
    Unlisted {
        what: &'static str,
        name: String,
        known: Vec<String>,
    },
    NoSuchWork(String),
    RepeatedQueue(String),
    /// These files are not a certificate and its key.
    Certificate(String, luthier_pki::Error),
    /// The input of `apply` has this many mistakes.
    Mistakes(usize),
    /// The servers have refused this many items of `apply`.
    Refusals(usize),
    UnknownMemory,
    AllowWithoutRead,
    /// The servers have denied a call that needs the server token.
    NeedsServerToken(CommandError),
    /// The stream from a run has ended early.
    Stream(io::Error),
    /// A second signal has cut a stop short.
    Interrupted,
    /// A signal has come before the agent of `dev` had joined.
    NotStarted,
    /// Somebody else has removed the agent of `dev`.
    AgentRemoved,
}

impl Failure {
    pub(super) fn file(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File(op, path.to_owned(), cause)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(op, path, _) => write!(f, "cannot {op} {}", path.display()),
            Self::Variable(name, why) => write!(f, "cannot use the variable {name}: {why}"),
            Self::NotBuiltIn(name) => {
                write!(
                    f,
                    "`without_commands` names {name:?}, which is not built in"
                )
            }
            Self::Unlisted { what, name, known } => {
                write!(f, "there is no {what} {name:?}; the {what}s are {known:?}")
            }
            Self::NoSuchWork(name) => write!(f, "there is no work {name:?}"),
            Self::RepeatedQueue(name) => write!(
                f,
                "--queue declares {name:?} twice; give all its settings in one flag"
            ),
            Self::Certificate(files, _) => write!(f, "cannot serve TLS with {files}"),
            Self::Mistakes(1) => f.write_str("the input has a mistake, so nothing was applied"),
            Self::Mistakes(count) => {
                write!(f, "the input has {count} mistakes, so nothing was applied")
            }
            Self::Refusals(count) => {
                write!(
                    f,
                    "{count} of the items failed, and the others were applied"
                )
            }
            Self::UnknownMemory => {
                f.write_str("cannot find the size of this machine's memory; pass --memory-mib")
            }
            Self::AllowWithoutRead => {
                f.write_str("every token can read, so --allow must include `read`")
            }
            Self::NeedsServerToken(_) => {
                f.write_str("this command needs --token-file with a server's server.token")
            }
            Self::Stream(_) => f.write_str("the stream from the run has ended early"),
            Self::NotStarted => f.write_str("a signal has cut the start short"),
            Self::AgentRemoved => f.write_str("the agent was removed; start again"),
            Self::Interrupted => f.write_str("a second signal has cut the stop short"),
        }
    }
}

impl Error for Failure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::File(_, _, cause) | Self::Stream(cause) => Some(cause),
            Self::Certificate(_, cause) => Some(cause),
            Self::NeedsServerToken(cause) => Some(&**cause),
            _ => None,
        }
    }
}
