use crate::{KeyRange, KeyValue, Result, Revision};
use futures::Stream;
use std::pin::Pin;

/// A request to watch a range of keys for changes.
///
/// ```
/// use futures::StreamExt;
/// use luthier_env::Env;
/// use luthier_store::{EventKind, MemoryStore, Store, StoreExt, WatchRequest};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// store.put("k", "v").await?;
/// let mut watch = store.watch(WatchRequest::new("k").with_prev()).await?;
/// store.delete("k").await?;
/// let event = watch.next().await.unwrap()?.events.remove(0);
/// assert_eq!(event.kind, EventKind::Delete);
/// assert_eq!(event.prev.unwrap().value, "v");
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchRequest {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The revision after which the watch starts, which is one less than etcd's `start_revision`.
    /// `None` starts it at registration.
    #[doc(alias = "start_revision")]
    pub after: Option<Revision>,
    /// Whether events include the previous key-value pair.
    #[doc(alias = "prev_kv")]
    pub prev: bool,
    /// Whether the watch receives the notifications of [`Store::progress`](crate::Store::progress).
    pub progress: bool,
    /// Whether the watch may include the compacted revision itself, as etcd clients expect.
    ///
    /// Those events have no previous values, and are available only if the store retained them. A
    /// store may ignore this flag. A store that honours it reports the preceding revision in
    /// [`Compacted`](crate::ErrorKind::Compacted).
    pub at_compaction: bool,
}

impl WatchRequest {
    /// Creates a request for all future changes of `keys`.
    pub fn new(keys: impl Into<KeyRange>) -> Self {
        Self {
            keys: keys.into(),
            after: None,
            prev: false,
            progress: false,
            at_compaction: false,
        }
    }
    /// Starts after `revision`, for example the revision of a range response.
    pub fn with_after(mut self, revision: Revision) -> Self {
        self.after = Some(revision);
        self
    }
    /// Requests previous values.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
    /// Enables progress notifications.
    pub fn with_progress(mut self) -> Self {
        self.progress = true;
        self
    }
}

/// The events of one revision, as in etcd's `WatchResponse`.
///
/// An item without events is a progress notification: all changes up to `revision` have been
/// delivered.
#[doc(alias = "WatchResponse")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// The revision of the events or of the progress notification.
    pub revision: Revision,
    /// All changes to the watched keys in that revision, in the order in which they were made.
    pub events: Vec<Event>,
}

impl Changes {
    /// Creates the watch item for `revision`.
    pub fn new(revision: Revision, events: Vec<Event>) -> Self {
        Self { revision, events }
    }
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The type of the change.
    pub kind: EventKind,
    /// The new key-value pair. In a delete event, only `key` and `modified` are set.
    pub kv: KeyValue,
    /// The previous key-value pair, if it was requested and the key existed.
    #[doc(alias = "prev_kv")]
    pub prev: Option<KeyValue>,
}

/// The type of an [`Event`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted, or its lease expired or was revoked.
    Delete,
}

impl Event {
    /// Creates a put event.
    pub fn put(kv: KeyValue, prev: Option<KeyValue>) -> Self {
        Self {
            kind: EventKind::Put,
            kv,
            prev,
        }
    }
    /// Creates an event for the deletion of `key` at `revision`.
    pub fn delete(key: bytes::Bytes, revision: Revision, prev: Option<KeyValue>) -> Self {
        let kv = KeyValue {
            key,
            modified: revision,
            ..KeyValue::default()
        };
        Self {
            kind: EventKind::Delete,
            kv,
            prev,
        }
    }
    /// Returns whether the event created the key.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.created == self.kv.modified
    }
}

/// A stream of [`Changes`]. Dropping it cancels the watch. An error is always the last item.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<Changes>> + Send>>;
