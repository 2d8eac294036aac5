use crate::{KeyRange, KeyValue, Revision};

/// A request to read a range of keys, as in etcd's `RangeRequest`.
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{KeyRange, MemoryStore, RangeRequest, Store, StoreExt};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// for key in ["pods/a", "pods/b", "pods/c"] {
///     store.put(key, "").await?;
/// }
/// let request = RangeRequest::new(KeyRange::prefix("pods/")).with_limit(2).with_total();
/// let page = store.range(request).await?;
/// assert_eq!((page.kvs.len(), page.more, page.count), (2, true, 3));
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeRequest {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision to read at, or `None` for the current one.
    #[doc(alias = "revision")]
    pub at: Option<Revision>,
    /// The maximum number of keys to return, in key order. 0 means no limit.
    pub limit: usize,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to return only [`RangeResponse::count`].
    pub count_only: bool,
    /// Whether to count all keys in the range even if `limit` truncates the response. The cost is
    /// proportional to their number.
    pub total: bool,
    /// Whether to read the member's local, possibly stale state instead of doing a linearizable
    /// read (etcd's `serializable`).
    #[doc(alias = "serializable")]
    pub stale: bool,
}

impl RangeRequest {
    /// Creates a request for all of `keys` at the current revision.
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
    /// Reads at `revision`.
    pub fn with_revision(mut self, revision: Revision) -> Self {
        self.at = Some(revision);
        self
    }
    /// Returns at most `n` keys. 0 means no limit.
    pub fn with_limit(mut self, n: usize) -> Self {
        self.limit = n;
        self
    }
    /// Omits the values.
    pub fn with_keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }
    /// Returns only the number of keys.
    pub fn with_count_only(mut self) -> Self {
        self.count_only = true;
        self
    }
    /// Counts all keys in the range, regardless of the limit.
    pub fn with_total(mut self) -> Self {
        self.total = true;
        self
    }
    /// Allows a stale read from the member's local state.
    #[doc(alias = "serializable")]
    pub fn with_stale(mut self) -> Self {
        self.stale = true;
        self
    }
}

/// The response to a [`RangeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeResponse {
    /// The store's current revision at the time of the response, not the requested revision. A
    /// watch after it misses no later change.
    pub revision: Revision,
    /// The key-value pairs, in key order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range. Only a lower bound if the limit truncated the response and
    /// [`RangeRequest::total`] was not set.
    pub count: u64,
    /// Whether the limit truncated the response.
    pub more: bool,
}

impl RangeResponse {
    /// Creates a response that is not truncated.
    pub fn new(revision: Revision, kvs: Vec<KeyValue>) -> Self {
        Self {
            revision,
            count: kvs.len() as u64,
            kvs,
            more: false,
        }
    }
    /// Sets the number of keys in the range, and whether the limit truncated the response.
    pub fn with_count(mut self, count: u64, more: bool) -> Self {
        self.count = count;
        self.more = more;
        self
    }
}
