//! The revisions and size of a store.

use crate::Revision;
use std::fmt::Debug;

/// The revisions and size of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The current revision.
    pub revision: Revision,
    /// The compacted revision, which is the oldest that can be read.
    pub compacted: Revision,
    /// The number of live keys.
    pub keys: u64,
    /// The size of all keys and values in bytes, including history.
    pub bytes: u64,
    /// Whether the NOSPACE alarm of the [`Quota`](crate::Quota) is raised.
    pub no_space: bool,
}

impl StoreStatus {
    /// Creates a status with the current and the compacted revision.
    pub fn new(revision: Revision, compacted: Revision) -> Self {
        Self {
            revision,
            compacted,
            ..Self::default()
        }
    }
    /// Sets whether the NOSPACE alarm is raised.
    pub fn with_no_space(mut self, raised: bool) -> Self {
        self.no_space = raised;
        self
    }
    /// Sets the number of keys and the size in bytes.
    pub fn with_size(mut self, keys: u64, bytes: u64) -> Self {
        self.keys = keys;
        self.bytes = bytes;
        self
    }
}
