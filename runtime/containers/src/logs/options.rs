//! The options of a read.

use luthier_env::WallTime;

/// The selection of the lines to read. The default is all that the log has now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogOptions {
    /// Whether to stream until the container exits.
    pub follow: bool,
    /// The number of lines from the end to start at.
    pub tail: Option<u64>,
    /// The time of the earliest line to return.
    pub since: Option<WallTime>,
    /// Whether to prefix each line with its timestamp.
    pub timestamps: bool,
    /// The maximum number of bytes to return.
    pub limit: Option<u64>,
    /// The only stream to return.
    pub stream: Option<OutputStream>,
}

impl LogOptions {
    /// Sets [`follow`](Self::follow).
    #[must_use]
    pub fn with_follow(mut self, follow: bool) -> Self {
        self.follow = follow;
        self
    }

    /// Sets [`tail`](Self::tail).
    #[must_use]
    pub fn with_tail(mut self, tail: impl Into<Option<u64>>) -> Self {
        self.tail = tail.into();
        self
    }

    /// Sets [`since`](Self::since).
    #[must_use]
    pub fn with_since(mut self, since: impl Into<Option<WallTime>>) -> Self {
        self.since = since.into();
        self
    }

    /// Sets [`timestamps`](Self::timestamps).
    #[must_use]
    pub fn with_timestamps(mut self, timestamps: bool) -> Self {
        self.timestamps = timestamps;
        self
    }

    /// Sets [`limit`](Self::limit).
    #[must_use]
    pub fn with_limit(mut self, limit: impl Into<Option<u64>>) -> Self {
        self.limit = limit.into();
        self
    }

    /// Sets [`stream`](Self::stream).
    #[must_use]
    pub fn with_stream(mut self, stream: impl Into<Option<OutputStream>>) -> Self {
        self.stream = stream.into();
        self
    }
}

/// One of a container's two output streams.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum OutputStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

impl OutputStream {
    /// Returns its name in a log entry.
    pub(super) fn name(self) -> &'static [u8] {
        match self {
            Self::Stdout => b"stdout",
            Self::Stderr => b"stderr",
        }
    }
}
