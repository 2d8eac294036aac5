use luthier_kube::ApiError;
use std::{error::Error as StdError, fmt, sync::Arc};

/// What every fallible function here returns.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a kubelet cannot work.
#[derive(Clone, Debug)]
pub struct Error {
    /// By meaning.
    pub kind: ErrorKind,
    /// The operation, such as `register`.
    pub op: &'static str,
    /// The node, path or address it was done to.
    pub subject: String,
    /// What lies below.
    pub source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// What an embedder may want to tell apart.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another agent has a node of this name. Choose another name, or delete that node.
    NameTaken,
    /// The API refuses this agent.
    Refused,
    /// A folder or file cannot be used.
    Disk,
    /// The server cannot listen, or its certificates cannot be used.
    Server,
    /// A setting of the [`Builder`](crate::Builder) is invalid.
    InvalidConfig,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, op: &'static str, subject: impl Into<String>) -> Self {
        Self {
            kind,
            op,
            subject: subject.into(),
            source: None,
        }
    }

    pub(crate) fn because(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// The HTTP status with which the API refused.
    pub(crate) fn api_status(&self) -> Option<u16> {
        let source = self.source.as_ref()?;
        source.downcast_ref::<kube::Error>()?.status()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.kind {
            ErrorKind::NameTaken => {
                "another agent has a node of this name; choose another, or delete that node first"
            }
            ErrorKind::Refused => "the API refuses it",
            ErrorKind::Disk => "the disk refuses it",
            ErrorKind::Server => "the server cannot work",
            ErrorKind::InvalidConfig => "invalid setting",
        };
        write!(f, "{} {}: {why}", self.op, self.subject)?;
        match &self.source {
            Some(source) => match source.downcast_ref() {
                Some(kube::Error::Api(status)) => write!(f, ": {}", status.message),
                _ => write!(f, ": {}", luthier_core::error_chain(&**source)),
            },
            None => Ok(()),
        }
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_ref().map(|s| &**s as _)
    }
}
