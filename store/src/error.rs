use crate::Revision;
use std::{error::Error as StdError, fmt, sync::Arc};

/// The result of a store operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a store operation.
///
/// Cheap to clone, because one failure is delivered to every watcher.
///
/// `Display` omits the cause, which [`source`](std::error::Error::source) returns.
/// [`error_chain`](luthier_env::error_chain) formats both.
///
/// ```
/// use luthier_store::{Error, ErrorKind};
///
/// let error = Error::new(ErrorKind::KeyNotFound, "put").with_key(b"pods/a");
/// assert_eq!(error.kind(), &ErrorKind::KeyNotFound);
/// assert_eq!((error.op(), error.subject()), ("put", "pods/a"));
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    subject: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The category of an [`Error`], which determines how the caller can react.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The requested revision has been compacted. List again at the current revision, and watch
    /// from there.
    Compacted {
        /// The oldest revision that can still be read, or watched after.
        oldest: Revision,
    },
    /// The requested revision is greater than the current one.
    Future {
        /// The current revision.
        current: Revision,
    },
    /// The request was not attempted, and is safe to retry.
    Unavailable,
    /// The write may or may not have been applied. Read before retrying it.
    Indeterminate,
    /// The store is full. Compaction and deletion still work.
    NoSpace,
    /// The request exceeds a size limit.
    TooLarge,
    /// The request is invalid, for example a transaction that writes a key twice.
    Invalid,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist.
    KeyNotFound,
    /// The lease does not exist or has expired.
    LeaseNotFound,
    /// A membership change was rejected.
    Member(MemberRefusal),
    /// The store does not support the operation, or its data was written by a newer version.
    Unsupported,
    /// Another process has the data directory open.
    InUse,
    /// The data belongs to another cluster.
    Foreign,
    /// The stored data is corrupt. The store does not continue.
    Corrupt,
    /// The write was not applied, because its sender is no longer the leader.
    Fenced,
}

impl Error {
    /// Creates an error of `kind` for the operation `op`, such as `"range"` or `"open"`.
    pub fn new(kind: ErrorKind, op: &'static str) -> Self {
        Self {
            kind,
            op,
            subject: String::new(),
            source: None,
        }
    }

    /// Replaces the operation, for a caller that reports the failure as its own.
    pub fn with_op(mut self, op: &'static str) -> Self {
        self.op = op;
        self
    }

    /// Sets the subject, such as a key, file or lease.
    pub fn with_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = subject.into();
        self
    }

    /// Sets the subject to `key`, with non-printable bytes escaped.
    pub fn with_key(self, key: &[u8]) -> Self {
        self.with_subject(key.escape_ascii().to_string())
    }

    /// Sets the underlying cause.
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns the operation that failed.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the affected key, file or lease, or an empty string if there is none.
    pub fn subject(&self) -> &str {
        &self.subject
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.op)?;
        if !self.subject.is_empty() {
            write!(f, " {}", self.subject)?;
        }
        write!(f, ": {}", self.kind)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|e| e as _)
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compacted { oldest } => {
                write!(
                    f,
                    "the revision has been compacted; the oldest available is {oldest}"
                )
            }
            Self::Future { current } => {
                write!(
                    f,
                    "the revision is in the future; the current revision is {current}"
                )
            }
            Self::Unavailable => f.write_str("the store is unavailable"),
            Self::Indeterminate => f.write_str("the outcome is unknown"),
            Self::NoSpace => f.write_str("no space left"),
            Self::TooLarge => f.write_str("the request is too large"),
            Self::Invalid => f.write_str("invalid request"),
            Self::KeyNotFound => f.write_str("no such key"),
            Self::LeaseNotFound => f.write_str("no such lease"),
            Self::Unsupported => f.write_str("not supported by this store"),
            Self::Member(cause) => cause.fmt(f),
            Self::InUse => f.write_str("in use by another process"),
            Self::Foreign => f.write_str("the data belongs to another cluster"),
            Self::Corrupt => f.write_str("the stored data is damaged"),
            Self::Fenced => f.write_str("the writer's term of leadership has ended"),
        }
    }
}

/// The reason why a membership change was rejected.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberRefusal {
    /// No member has this ID.
    NotFound,
    /// Another member has this address.
    AddressTaken,
    /// The member to promote is already a voter.
    NotLearner,
    /// The learner is not running or has not caught up.
    LearnerBehind,
    /// Without this member, the active voters would not form a quorum.
    QuorumAtRisk,
    /// Only the leader can transfer leadership.
    NotLeader,
    /// The target of the leadership transfer is not a voter.
    NotVoter,
    /// This member has been removed from the cluster, so it stops or does not start.
    Removed,
}

impl fmt::Display for MemberRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "no such member",
            Self::AddressTaken => "another member has this address",
            Self::NotLearner => "the member is already a voter",
            Self::LearnerBehind => "the learner is not running or has not caught up",
            Self::QuorumAtRisk => "the remaining active voters would not form a quorum",
            Self::NotLeader => "only the leader can transfer leadership",
            Self::NotVoter => "the member is not a voter",
            Self::Removed => "the cluster has removed this member",
        })
    }
}
