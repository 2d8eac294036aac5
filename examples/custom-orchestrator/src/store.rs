//! A minimal [`Store`], without leases or persistence.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use luthier::store::{
    Changes, Compare, CompareOp, CompareTarget, Error, ErrorKind, Event, KeyRange, KeyValue,
    LeaseId, Op, OpResponse, Put, RangeRequest, RangeResponse, Result, Revision, Store,
    StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::Notify;

/// An in-memory store that keeps a full copy of all keys for each revision.
///
/// This is easy to get right, but every write takes time proportional to the number of keys.
/// Clones share the same data.
#[derive(Clone, Debug, Default)]
pub struct SimpleStore {
    history: Arc<Mutex<History>>,
    /// Wakes the watches after each write.
    changed: Arc<Notify>,
}

impl SimpleStore {
    /// Returns every change that has not been compacted, as `<revision> <key> <value>`.
    pub fn history(&self) -> Vec<String> {
        let mut lines = vec![];
        for event in self.lock().snapshots.values().flat_map(|s| &s.events) {
            let key = String::from_utf8_lossy(&event.kv.key);
            let value = String::from_utf8_lossy(&event.kv.value);
            lines.push(format!("{} {key} {value}", event.kv.modified));
        }
        lines
    }

    fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the first revision after `seen` that has events for the watch.
    async fn wait_for_changes(
        &self,
        request: &WatchRequest,
        mut seen: Revision,
    ) -> Result<Changes> {
        loop {
            // Register before looking, so that a write in between is not missed.
            let changed = self.changed.notified();
            if let Some(changes) = self.lock().next_changes(request, &mut seen)? {
                return Ok(changes);
            }
            changed.await;
        }
    }
}

#[async_trait]
impl Store for SimpleStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let history = self.lock();
        let snapshot = history.at(request.at.unwrap_or(history.current), "range")?;
        Ok(snapshot.range(&request, history.current))
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        txn.check()?;
        let mut history = self.lock();
        // Work on a copy, so that a failed transaction changes nothing.
        let before = history.latest();
        let mut after = Snapshot {
            keys: before.keys.clone(),
            events: vec![],
        };
        let revision = history.current.next();
        let mut response = after.apply(txn, before, revision)?;
        if after.events.is_empty() {
            // A transaction without changes creates no revision.
            response.revision = history.current;
            return Ok(response);
        }
        history.snapshots.insert(revision, after);
        history.current = revision;
        self.changed.notify_waiters();
        Ok(response)
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        let history = self.lock();
        let start = request.after.unwrap_or(history.current);
        // A watch may start at a future revision, but not at a compacted one.
        if start < history.current {
            history.at(start, "watch")?;
        }
        let store = self.clone();
        let changes = stream::try_unfold(start, move |seen| {
            let (store, request) = (store.clone(), request.clone());
            async move {
                let changes = store.wait_for_changes(&request, seen).await?;
                let seen = changes.revision;
                Ok(Some((changes, seen)))
            }
        });
        Ok(Box::pin(changes))
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        let mut history = self.lock();
        history.at(revision, "compact")?;
        history.snapshots.retain(|&other, _| other >= revision);
        history.oldest = revision;
        Ok(())
    }

    async fn status(&self) -> Result<StoreStatus> {
        let history = self.lock();
        let keys = &history.latest().keys;
        let bytes: usize = keys.values().map(|kv| kv.key.len() + kv.value.len()).sum();
        let status = StoreStatus::new(history.current, history.oldest);
        Ok(status.with_size(keys.len() as u64, bytes as u64))
    }
}

/// The snapshots of all revisions from `oldest` to `current`.
#[derive(Debug)]
struct History {
    snapshots: BTreeMap<Revision, Snapshot>,
    oldest: Revision,
    current: Revision,
}

impl Default for History {
    fn default() -> Self {
        Self {
            snapshots: BTreeMap::from([(Revision(0), Snapshot::default())]),
            oldest: Revision(0),
            current: Revision(0),
        }
    }
}

impl History {
    fn latest(&self) -> &Snapshot {
        &self.snapshots[&self.current]
    }

    /// Returns the snapshot at `revision`, or a `Future` or `Compacted` error for operation `op`.
    fn at(&self, revision: Revision, op: &'static str) -> Result<&Snapshot> {
        let (oldest, current) = (self.oldest, self.current);
        if revision > current {
            return Err(Error::new(ErrorKind::Future { current }, op));
        }
        if revision < oldest {
            return Err(Error::new(ErrorKind::Compacted { oldest }, op));
        }
        Ok(&self.snapshots[&revision])
    }

    /// Advances `seen` to the next revision with events for the watch, and returns them.
    ///
    /// Returns `None` if there is no such revision yet.
    fn next_changes(&self, request: &WatchRequest, seen: &mut Revision) -> Result<Option<Changes>> {
        while *seen < self.current {
            // Fails if a compaction has overtaken the watch.
            self.at(*seen, "watch")?;
            *seen = seen.next();
            let mut events = self.at(*seen, "watch")?.events.clone();
            events.retain(|event| request.keys.contains(&event.kv.key));
            if !request.prev {
                events.iter_mut().for_each(|event| event.prev = None);
            }
            if !events.is_empty() {
                return Ok(Some(Changes::new(*seen, events)));
            }
        }
        Ok(None)
    }
}

/// The contents of the store at one revision.
#[derive(Debug, Default)]
struct Snapshot {
    keys: BTreeMap<Bytes, KeyValue>,
    /// The changes since the previous revision.
    events: Vec<Event>,
}

impl Snapshot {
    fn matching(&self, range: &KeyRange) -> Vec<KeyValue> {
        self.keys
            .values()
            .filter(|kv| range.contains(&kv.key))
            .cloned()
            .collect()
    }

    fn range(&self, request: &RangeRequest, current: Revision) -> RangeResponse {
        let mut kvs = self.matching(&request.keys);
        let count = kvs.len();
        if request.count_only {
            kvs.clear();
        }
        if request.limit > 0 {
            kvs.truncate(request.limit);
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let more = !request.count_only && kvs.len() < count;
        RangeResponse::new(current, kvs).with_count(count as u64, more)
    }

    /// Returns whether the comparison holds for every key in its range.
    fn satisfies(&self, compare: &Compare) -> bool {
        let kvs = self.matching(&compare.keys);
        if kvs.is_empty() {
            // As in etcd, a missing key has zero in every numeric field, and fails every
            // comparison of its value.
            let compares_value = matches!(compare.with, CompareTarget::Value(_));
            return !compares_value && evaluate(compare, &KeyValue::default());
        }
        kvs.iter().all(|kv| evaluate(compare, kv))
    }

    /// Applies a transaction to this snapshot as `revision`.
    ///
    /// All comparisons, including those of nested transactions, see the state `before` it.
    fn apply(&mut self, txn: Txn, before: &Self, revision: Revision) -> Result<TxnResponse> {
        let succeeded = txn.when.iter().all(|compare| before.satisfies(compare));
        let ops = if succeeded { txn.then } else { txn.otherwise };
        let mut responses = vec![];
        for op in ops {
            responses.push(match op {
                Op::Range(request) => OpResponse::Range(self.range(&request, revision)),
                Op::Put(put) => OpResponse::Put(self.put(put, revision)?),
                Op::Delete(delete) => {
                    let deleted = self.delete(&delete.keys, revision);
                    let count = deleted.len() as u64;
                    OpResponse::Delete(count, if delete.prev { deleted } else { vec![] })
                }
                Op::Txn(nested) => OpResponse::Txn(self.apply(nested, before, revision)?),
                _ => return Err(Error::new(ErrorKind::Unsupported, "txn")),
            });
        }
        Ok(TxnResponse::new(succeeded, revision, responses))
    }

    /// Writes a key, and returns its previous version if the put asks for it.
    fn put(&mut self, put: Put, revision: Revision) -> Result<Option<KeyValue>> {
        let prev = self.keys.get(&put.key).cloned();
        if prev.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(Error::new(ErrorKind::KeyNotFound, "put").with_key(&put.key));
        }
        if put.lease != LeaseId::NONE {
            return Err(Error::new(ErrorKind::LeaseNotFound, "put").with_key(&put.key));
        }
        let mut kv = KeyValue::new(put.key, put.value, revision);
        if let Some(prev) = &prev {
            kv = kv.with_history(prev.created, prev.version + 1);
            if put.ignore_value {
                kv.value = prev.value.clone();
            }
        }
        self.keys.insert(kv.key.clone(), kv.clone());
        self.events.push(Event::put(kv, prev.clone()));
        Ok(if put.prev { prev } else { None })
    }

    /// Deletes the keys in `range` and returns them.
    fn delete(&mut self, range: &KeyRange, revision: Revision) -> Vec<KeyValue> {
        let deleted = self.matching(range);
        for kv in &deleted {
            self.keys.remove(&kv.key);
            self.events
                .push(Event::delete(kv.key.clone(), revision, Some(kv.clone())));
        }
        deleted
    }
}

/// Evaluates a comparison against one key.
fn evaluate(compare: &Compare, kv: &KeyValue) -> bool {
    let ordering = match &compare.with {
        CompareTarget::Created(revision) => kv.created.cmp(revision),
        CompareTarget::Modified(revision) => kv.modified.cmp(revision),
        CompareTarget::Version(version) => kv.version.cmp(version),
        CompareTarget::Lease(lease) => kv.lease.cmp(lease),
        CompareTarget::Value(value) => kv.value.cmp(value),
        _ => return false,
    };
    match compare.is {
        CompareOp::Equal => ordering.is_eq(),
        CompareOp::NotEqual => ordering.is_ne(),
        CompareOp::Less => ordering.is_lt(),
        CompareOp::Greater => ordering.is_gt(),
    }
}
