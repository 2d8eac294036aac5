use crate::{MemberRefusal, Revision};
use std::{error::Error as StdError, fmt, sync::Arc};

/// What a store answers with.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a store did not do what it was asked. Cheap to clone: one failure is told to every watcher.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    op: &'static str,
    subject: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// The reasons, by what the caller can do about them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The history asked for is gone: list again at the current revision, and watch from there.
    Compacted {
        /// The oldest revision that can still be read and watched after.
        oldest: Revision,
    },
    /// The revision asked for is not there yet.
    Future {
        /// The newest revision.
        current: Revision,
    },
    /// Nothing was attempted: the same request may be sent again.
    Unavailable,
    /// The write may or may not have happened: read before writing again.
    Indeterminate,
    /// The store is full; compaction and deletion still work.
    NoSpace,
    /// The request is larger than the store takes.
    TooLarge,
    /// The request contradicts itself, such as a key written twice in one transaction.
    Invalid,
    /// A put that keeps the value or lease of its key found no such key.
    KeyNotFound,
    /// There is no such lease, or it has expired.
    LeaseNotFound,
    /// A change of the members is refused.
    Member(MemberRefusal),
    /// This store has no such function, or what it found was written by a newer version.
    Unsupported,
    /// Another process has it open.
    InUse,
    /// What was found belongs to another cluster.
    Foreign,
    /// What was stored is damaged; the store does not go on.
    Corrupt,
}

impl Error {
    /// An error of `kind`, met during `op` (`"range"`, `"open"`).
    pub fn new(kind: ErrorKind, op: &'static str) -> Self {
        Self {
            kind,
            op,
            subject: String::new(),
            source: None,
        }
    }

    /// Names what it is about: a key, a file, a lease.
    pub fn with_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = subject.into();
        self
    }

    /// Names the key it is about.
    pub fn with_key(self, key: &[u8]) -> Self {
        self.with_subject(key.escape_ascii().to_string())
    }

    /// Adds the cause.
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// The reason.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// The operation that failed.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// The key, file or lease it is about; empty if there is none.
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
                    "the history was compacted, it begins at revision {oldest}"
                )
            }
            Self::Future { current } => {
                write!(f, "the revision is in the future, the newest is {current}")
            }
            Self::Unavailable => f.write_str("the store cannot take requests now"),
            Self::Indeterminate => f.write_str("the outcome is unknown"),
            Self::NoSpace => f.write_str("no space left"),
            Self::TooLarge => f.write_str("the request is too large"),
            Self::Invalid => f.write_str("the request contradicts itself"),
            Self::KeyNotFound => f.write_str("no such key"),
            Self::LeaseNotFound => f.write_str("no such lease"),
            Self::Unsupported => f.write_str("not supported by this store"),
            Self::Member(why) => why.fmt(f),
            Self::InUse => f.write_str("another process has it open"),
            Self::Foreign => f.write_str("it belongs to another cluster"),
            Self::Corrupt => f.write_str("the stored data is damaged"),
        }
    }
}
