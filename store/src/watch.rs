use crate::{KeyRange, KeyValue, Result, Revision};
use futures::Stream;
use std::pin::Pin;

/// Asks for changes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchRequest {
    /// Of which keys.
    pub keys: KeyRange,
    /// All changes after this revision; `None`: all after the watch was registered.
    pub after: Option<Revision>,
    /// With what was there before each change.
    pub prev: bool,
    /// Take part in [`Store::progress`](crate::Store::progress).
    pub progress: bool,
    /// Take the changes of the compacted revision itself, if the store still has them, though without what was there before: so
    /// etcd's clients expect. A store may ignore this. One that heeds it names the revision before in
    /// [`Compacted`](crate::ErrorKind::Compacted).
    pub at_compaction: bool,
}

impl WatchRequest {
    /// Changes of `keys` from now on.
    pub fn new(keys: impl Into<KeyRange>) -> Self {
        Self {
            keys: keys.into(),
            after: None,
            prev: false,
            progress: false,
            at_compaction: false,
        }
    }
    /// Changes after `revision`, for instance that of a range response.
    pub fn with_after(mut self, revision: Revision) -> Self {
        self.after = Some(revision);
        self
    }
    /// With previous values.
    pub fn with_prev(mut self) -> Self {
        self.prev = true;
        self
    }
    /// With progress items.
    pub fn with_progress(mut self) -> Self {
        self.progress = true;
        self
    }
}

/// What changed at one revision. Without events it is progress: nothing up to `revision` is still to come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// The revision.
    pub revision: Revision,
    /// All changes of that revision to the keys watched, in the order they were made.
    pub events: Vec<Event>,
}

impl Changes {
    /// What changed at `revision`.
    pub fn new(revision: Revision, events: Vec<Event>) -> Self {
        Self { revision, events }
    }
}

/// One key changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// Written or deleted.
    pub kind: EventKind,
    /// What is there now. Of a deleted key only `key` and `modified` are set.
    pub kv: KeyValue,
    /// What was there before, if asked for and if there was something.
    pub prev: Option<KeyValue>,
}

/// What happened to a key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// Created or changed.
    Put,
    /// Deleted, or its lease ended.
    Delete,
}

impl Event {
    /// `kv` was written.
    pub fn put(kv: KeyValue, prev: Option<KeyValue>) -> Self {
        Self {
            kind: EventKind::Put,
            kv,
            prev,
        }
    }
    /// `key` was deleted at `revision`.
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
    /// Whether the key was not there before.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.created == self.kv.modified
    }
}

/// Changes as they come. Dropping it ends the watch; an error is the last item.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<Changes>> + Send>>;
