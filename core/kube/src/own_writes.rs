//! The writes of an object's reconciles, and the wait until the caches show them.
//!
//! The version in a response is enough for a cache without selectors. But a deletion returns no
//! version, a lost response returns nothing, and a cache with selectors may never get an event. In
//! those cases a list with the cache's own selectors shows what the cache must come to hold.

mod recording;

pub(crate) use recording::{Write, recorded, recording};

use crate::{
    ApiError, ObjectKey,
    location::Location,
    reflector::with_timeout,
    watch::{Watch, Watches},
};
use kube::Error;
use luthier_env::{Check, Env, Impact, lock};
use luthier_macros::compiled_once;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Mutex,
    time::Duration,
};

/// The time for which one object may hold a worker while it waits for the caches.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which the list that shows a write's effect fails the reconcile.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// An earlier write of a status than these looks like that of another writer.
const MAX_SENT_STATUSES: usize = 64;

/// The writes for one key of a controller that a cache may still lack.
pub(crate) struct OwnWrites {
    watches: Watches,
    pending: Mutex<BTreeMap<Location, Pending>>,
    /// The objects that a reconcile has tried to create or change, while those are collected.
    wanted: Mutex<Option<BTreeSet<Location>>>,
    statuses: Mutex<VecDeque<SentStatus>>,
    /// The failed check, while a cache is overdue.
    overdue: Mutex<Option<Box<Check>>>,
}

/// A successful write to a status.
struct SentStatus {
    uid: String,
    /// The version in the response.
    version: u64,
    body: Vec<u8>,
}

/// The effect of a write.
#[derive(Copy, Clone, Debug, PartialEq)]
enum Outcome {
    /// The object has this version.
    Stored(u64),
    /// The object is gone or terminating.
    Deleted,
    Unknown,
}

#[derive(Copy, Clone, PartialEq)]
struct Pending {
    /// The newest version that any write returned, or 0.
    version: u64,
    last: Outcome,
    has_deletion: bool,
    /// The number of writes, which reveals one that arrives during a wait.
    count: u64,
}

impl OwnWrites {
    pub(crate) fn new(watches: Watches) -> Self {
        Self {
            watches,
            pending: Mutex::default(),
            wanted: Mutex::default(),
            statuses: Mutex::default(),
            overdue: Mutex::default(),
        }
    }

    /// Waits until the caches show all writes so far. Returns `false` if they do not in time.
    ///
    /// It is cancel safe: a write is forgotten only once it is visible.
    #[compiled_once]
    pub(crate) async fn wait(&self, env: &Env) -> Result<bool, Error> {
        let deadline = env.now() + WAIT_TIMEOUT;
        let writes = lock(&self.pending).clone();
        for (location, pending) in writes {
            for watch in self.watches.covering(&location) {
                if pending.is_visible(&watch, &location.key) {
                    continue;
                }

                // A server that was restored from a backup may never reach the version.
                let is_overdue = lock(&self.overdue).is_some();
                let goal = Goal::of(&watch, &location.key, pending, is_overdue);
                let goal = with_timeout(env, LIST_TIMEOUT, goal).await?;
                let reached = env.timeout(deadline - env.now(), goal.reached(&watch));
                if reached.await.is_err() {
                    self.report_overdue(env, &watch, &location);
                    return Ok(false);
                }
            }

            let mut current = lock(&self.pending);
            if current.get(&location) == Some(&pending) {
                current.remove(&location);
            }
        }

        lock(&self.statuses).clear();
        if let Some(check) = lock(&self.overdue).take() {
            check.passed();
        }
        Ok(true)
    }

    /// Returns whether no later [`wait`](Self::wait) has anything to wait for.
    pub(crate) fn are_visible(&self) -> bool {
        let is_visible = |(location, pending): (&Location, &Pending)| {
            let mut watches = self.watches.covering(location).into_iter();
            watches.all(|it| it.sink.is_synced() && pending.is_visible(&it, &location.key))
        };
        lock(&self.overdue).is_none() && lock(&self.pending).iter().all(is_visible)
    }

    /// Returns the newest version that a write to `location` has returned since the last wait.
    pub(crate) fn version_of(&self, location: &Location) -> Option<u64> {
        Some(self.pending_at(location)?.version)
    }

    /// Returns the bodies of the writes to the status of `uid` that followed `version`, in their
    /// order. It knows only those since the last wait.
    pub(crate) fn statuses_since(&self, uid: &str, version: u64) -> Vec<Value> {
        let statuses = lock(&self.statuses);
        let later = statuses
            .iter()
            .filter(|sent| sent.uid == uid && sent.version > version);
        later
            .filter_map(|sent| serde_json::from_slice(&sent.body).ok())
            .collect()
    }

    /// Returns whether `location` or its whole collection has been written since the last wait.
    pub(crate) fn has_written(&self, location: &Location) -> bool {
        let pending = lock(&self.pending);
        let collection = || {
            let mut collection = location.clone();
            collection.key.name.clear();
            collection
        };
        !pending.is_empty()
            && (pending.contains_key(location) || pending.contains_key(&collection()))
    }

    /// Returns whether `location` has been deleted since the last wait.
    pub(crate) fn has_deleted(&self, location: &Location) -> bool {
        self.pending_at(location).is_some_and(|p| p.has_deletion)
    }

    fn pending_at(&self, location: &Location) -> Option<Pending> {
        lock(&self.pending).get(location).copied()
    }

    /// Makes the next wait last until the caches show the present state of `location`.
    pub(crate) fn refresh(&self, location: Location) {
        self.record(location, Outcome::Unknown);
    }

    /// Starts to collect the objects for [`take_wanted`](Self::take_wanted).
    pub(crate) fn collect_wanted(&self) {
        *lock(&self.wanted) = Some(BTreeSet::new());
    }

    /// Returns the objects of all writes but deletions, even of those that failed.
    pub(crate) fn take_wanted(&self) -> BTreeSet<Location> {
        lock(&self.wanted).take().unwrap_or_default()
    }

    pub(crate) fn want(&self, location: &Location) {
        if let Some(wanted) = &mut *lock(&self.wanted) {
            wanted.insert(location.clone());
        }
    }

    fn record_status(&self, sent: SentStatus) {
        let mut statuses = lock(&self.statuses);
        if statuses.len() == MAX_SENT_STATUSES {
            statuses.pop_front();
        }
        statuses.push_back(sent);
    }

    fn record(&self, location: Location, outcome: Outcome) {
        let mut writes = lock(&self.pending);
        let pending = writes.entry(location).or_insert(Pending {
            version: 0,
            last: outcome,
            has_deletion: false,
            count: 0,
        });
        pending.last = outcome;
        pending.has_deletion |= outcome == Outcome::Deleted;
        pending.count += 1;
        if let Outcome::Stored(version) = outcome {
            pending.version = pending.version.max(version);
        }
    }

    fn report_overdue(&self, env: &Env, watch: &Watch, location: &Location) {
        let new = || Box::new(env.check("own-writes", location.to_string(), Impact::Advisory));
        let cause = format!(
            "a reconcile waits until the cache of {} has its last write",
            watch.subject
        );
        lock(&self.overdue).get_or_insert_with(new).failed(cause);
    }
}

impl Pending {
    fn is_visible(&self, watch: &Watch, key: &ObjectKey) -> bool {
        // A loop does not start before its sources have synced, so this cache is another loop's.
        if !watch.sink.is_synced() {
            return true;
        }
        watch.version() >= self.version
            && match self.last {
                Outcome::Stored(_) => true,
                Outcome::Deleted => watch.sink.object(key).is_none(),
                Outcome::Unknown => false,
            }
    }
}

/// A state of a cache in which it shows a write.
struct Goal {
    /// The version of an event that the watch is certain to receive.
    event_version: u64,
    /// The objects that must leave the cache.
    gone: Vec<ObjectKey>,
    /// A version that suffices by itself, but which only an unrelated event may bring.
    sufficient_version: u64,
}

impl Goal {
    async fn of(
        watch: &Watch,
        key: &ObjectKey,
        pending: Pending,
        is_overdue: bool,
    ) -> Result<Self, Error> {
        let expects_event = !is_overdue && !watch.collection.is_filtered();
        let known_version = if expects_event { pending.version } else { 0 };
        let by_version = Self {
            event_version: known_version,
            gone: vec![],
            sufficient_version: known_version,
        };
        if expects_event && matches!(pending.last, Outcome::Stored(_)) {
            return Ok(by_version);
        }

        let listed = match watch.collection.versions(&watch.client, key).await {
            Ok(listed) => listed,
            // No retry would help, and the object would never be reconciled again.
            Err(error) if matches!(error.status(), Some(400 | 403..=406)) => {
                tracing::warn!(cache = watch.subject, %key, %error, "cannot confirm a write");
                return Ok(by_version);
            }
            Err(error) => return Err(error),
        };
        let mut gone = if key.name.is_empty() {
            watch.sink.keys_in(&key.namespace)
        } else {
            vec![key.clone()]
        };
        gone.retain(|key| !listed.objects.contains_key(&key.name));
        Ok(Self {
            event_version: listed.objects.into_values().fold(known_version, u64::max),
            gone,
            sufficient_version: listed.version,
        })
    }

    async fn reached(mut self, watch: &Watch) {
        watch.sink.reached(self.event_version).await;
        while let Some(key) = self.gone.last() {
            let version = watch.version();
            if version >= self.sufficient_version || watch.sink.object(key).is_none() {
                self.gone.pop();
            } else {
                watch.sink.reached(version + 1).await;
            }
        }
    }
}
