use crate::{KeyRange, KeyValue, Revision};

/// Asks for keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeRequest {
    /// Which keys.
    pub keys: KeyRange,
    /// As they were at this revision; `None` is now.
    pub at: Option<Revision>,
    /// At most so many, the first in key order; 0 is no limit.
    pub limit: usize,
    /// Leave the values out.
    pub keys_only: bool,
    /// Return nothing but [`RangeResponse::count`].
    pub count_only: bool,
    /// Count all keys meant even if `limit` cuts the answer short. That costs time in proportion to their number.
    pub total: bool,
    /// Take what the member asked has at hand, which may be old, rather than make sure that it is the latest.
    pub stale: bool,
}

impl RangeRequest {
    /// All of `keys`, as they are now.
    pub fn new(keys: impl Into<KeyRange>) -> Self {
        Self {
            keys: keys.into(),
            at: None,
            limit: 0,
            keys_only: false,
            count_only: false,
            total: false,
            stale: false,
        }
    }
    /// As they were at `revision`.
    pub fn with_revision(mut self, revision: Revision) -> Self {
        self.at = Some(revision);
        self
    }
    /// At most `n`; 0 is no limit.
    pub fn with_limit(mut self, n: usize) -> Self {
        self.limit = n;
        self
    }
    /// Without values.
    pub fn with_keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }
    /// Only their number.
    pub fn with_count_only(mut self) -> Self {
        self.count_only = true;
        self
    }
    /// With their number, whatever the limit.
    pub fn with_total(mut self) -> Self {
        self.total = true;
        self
    }
    /// From whatever the member asked has at hand.
    pub fn with_stale(mut self) -> Self {
        self.stale = true;
        self
    }
}

/// Keys and values, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeResponse {
    /// The store's newest revision when it answered (not the one asked for): a watch after it misses nothing.
    pub revision: Revision,
    /// What was found.
    pub kvs: Vec<KeyValue>,
    /// How many keys there are in all. Where a limit cut the answer short and [`RangeRequest::total`] was not asked for,
    /// only a lower bound.
    pub count: u64,
    /// Whether a limit cut the answer short.
    pub more: bool,
}

impl RangeResponse {
    /// A complete answer.
    pub fn new(revision: Revision, kvs: Vec<KeyValue>) -> Self {
        Self {
            revision,
            count: kvs.len() as u64,
            kvs,
            more: false,
        }
    }
    /// Sets the number of keys, and whether some of them were left out because of the limit.
    pub fn with_count(mut self, count: u64, more: bool) -> Self {
        self.count = count;
        self.more = more;
        self
    }
}
