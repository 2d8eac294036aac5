use std::{fmt, sync::Arc};

/// The error of a network operation. It is cheap to clone, so one failure can be reported to many
/// callers.
///
/// # Examples
///
/// ```
/// use luthier_net::{Error, ErrorKind};
///
/// let error = Error::new(ErrorKind::Exhausted, "allocate", "pods/web/eth0");
/// assert_eq!(error.kind(), &ErrorKind::Exhausted);
/// assert_eq!((error.op(), error.subject()), ("allocate", "pods/web/eth0"));
/// ```
#[derive(Clone, Debug)]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The operation that failed, such as `attach`.
    pub op: &'static str,
    /// The object of the operation, such as a key, an address or a path.
    pub subject: String,
    /// The underlying cause, if any.
    pub source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

/// The category of an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The address pool is exhausted.
    #[error("no free IP address is left in the range")]
    Exhausted,
    /// The requested address, range or port is already in use.
    #[error("{0} is taken")]
    Taken(String),
    /// The attachment is missing or has changed. Attach again.
    #[error("not attached: {0}")]
    NotAttached(String),
    /// The implementation is not ready. The text names the missing prerequisite.
    #[error("not ready: {0}")]
    NotReady(String),
    /// A delta does not start at the dataplane's generation. Resync with the full state.
    #[error("the delta starts at generation {from}, but the dataplane is at {have}")]
    Gap {
        /// The dataplane's current generation.
        have: u64,
        /// The generation that the delta starts at.
        from: u64,
    },
    /// The implementation does not support the request. Retrying does not help.
    #[error("not supported: {0}")]
    Unsupported(String),
    /// The saved state is corrupt or from a newer version. Nothing was changed.
    #[error("saved state cannot be used: {0}")]
    Corrupt(String),
    /// The operating system denied permission.
    #[error("not permitted: {0}")]
    Denied(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// The range of a cluster that something else on the machine uses. A plugin reports it as the
/// [source](Error::with_source) of an error, so that its caller can name the setting to change.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TakenRange {
    /// A range of the node's pods.
    #[error("the pod range is taken")]
    Pods,
    /// A range of Services.
    #[error("the service range is taken")]
    Services,
    /// The address of the cluster's DNS, if no range of Services contains it.
    #[error("the DNS address is taken")]
    DnsAddress,
}

impl Error {
    /// Creates an error without a source.
    pub fn new(kind: ErrorKind, op: &'static str, subject: impl Into<String>) -> Self {
        Self {
            kind,
            op,
            subject: subject.into(),
            source: None,
        }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// Returns the operation that failed, such as `attach`.
    pub fn op(&self) -> &'static str {
        self.op
    }

    /// Returns the object of the operation.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the range whose conflict has caused the error, if that is its cause.
    pub fn taken_range(&self) -> Option<TakenRange> {
        self.source.as_deref()?.downcast_ref().copied()
    }

    /// Sets the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Converts an I/O error: to [`ErrorKind::Denied`] if permission was denied, otherwise to
    /// [`ErrorKind::Failed`].
    pub fn io(op: &'static str, subject: impl Into<String>, source: std::io::Error) -> Self {
        let text = source.to_string();
        let kind = match source.kind() {
            std::io::ErrorKind::PermissionDenied => ErrorKind::Denied(text),
            _ => ErrorKind::Failed(text),
        };
        Self::new(kind, op, subject).with_source(source)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.op, self.subject, self.kind)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let source = self.source.as_deref()?;
        match &self.kind {
            // The message already includes this source, so a printed chain would repeat it.
            ErrorKind::Failed(text) | ErrorKind::Denied(text) if *text == source.to_string() => {
                source.source()
            }
            // The message names the range, with its addresses and its other user.
            _ if source.is::<TakenRange>() => None,
            _ => Some(source),
        }
    }
}

/// The result of a network operation.
pub type Result<T> = std::result::Result<T, Error>;

#[cfg(test)]
mod tests {
    use super::*;
    use std::{error::Error as _, io};

    #[test]
    fn error_shows_its_cause_once_in_a_chain() {
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::Other] {
            let error = Error::io("attach", "web", io::Error::new(kind, "no veth"));
            assert!(error.to_string().ends_with(": no veth"), "{error}");
            assert!(error.source().is_none());
        }
        let error = Error::new(ErrorKind::Exhausted, "attach", "web");
        let error = error.with_source(io::Error::other("254 leases"));
        assert_eq!(error.source().unwrap().to_string(), "254 leases");
    }

    #[test]
    fn taken_range_is_found_by_type_and_is_not_shown_in_a_chain() {
        let kind = ErrorKind::Taken("the pod range 10.42.0.0/24".into());
        let error = Error::new(kind, "set up", "luthier1");
        assert_eq!(error.taken_range(), None);

        let error = error.with_source(TakenRange::Pods);
        assert_eq!(error.taken_range(), Some(TakenRange::Pods));
        assert!(error.source().is_none());
    }
}
