//! The log of a resource's recent changes, and its watchers.

mod watchers;

use super::{
    Cache, Collection, Object, State, View,
    version::{Packer, Version},
    view::INDEXED_BY_NODE,
};
use crate::{request::Selector, storage::key_of};
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::Notify;
use watchers::{Cursor, Scopes};

/// A change to one object.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of the change.
    pub revision: u64,
    /// The previous state, or `None` if the object was created.
    pub old: Option<Arc<Object>>,
    /// The new state, or `None` if the object was deleted.
    pub new: Option<Arc<Object>>,
}

/// The set of objects whose changes a watcher receives.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// All objects of the resource.
    All,
    /// The objects in one namespace.
    Namespace(Arc<str>),
    /// One object, by its key.
    Object(Arc<str>),
    /// The pods bound to one node.
    Node(Arc<str>),
}

/// The error for a watcher whose next changes have been dropped from the log.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Lagged {
    /// Changes after this revision are kept.
    pub oldest: u64,
}

/// The size of a resource's log, counted in bytes of the replaced objects before they are packed.
const MAX_BYTES: usize = 8 << 20;
/// Changes younger than this have a larger byte budget: a client whose server hangs needs time to
/// notice and to resume at another server.
const RECENT_AGE: Duration = Duration::from_secs(60);
const MAX_RECENT_BYTES: usize = 64 << 20;
/// The size of the logs of all resources, unless the objects themselves are larger.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// The age of the oldest change: kube-apiserver's compaction interval.
const MAX_AGE: Duration = Duration::from_secs(300);
/// Charged for each change besides its old object.
const CHANGE_BYTES: usize = 256;
/// The size of the latest changes of all resources, whose old objects are not packed yet. Most
/// watchers read only these.
const MAX_UNPACKED_BYTES: usize = 4 << 20;
/// A watcher takes no further change once it has this many bytes of objects.
const MAX_TAKEN_BYTES: usize = 256 << 10;
/// The number of revisions of a resource that are kept for paged lists.
const MAX_KEPT_REVISIONS: usize = 32;
/// The number of collections that are kept after they were restored from a log.
const MAX_UNDONE: usize = 4;
const TOKEN_REUSE_SECONDS: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// Number of the first change that is kept.
    first: u64,
    changes: VecDeque<Entry>,
    packer: Packer,
    bytes: usize,
    /// Revision of the last change that was dropped.
    dropped: u64,
    waiting: Scopes,
    next_watcher: u64,
    /// The collections of paged lists and their times, by revision. Each goes with the first change
    /// after it, so that it holds no object which the log has dropped.
    kept: BTreeMap<u64, (Collection, u64)>,
    /// The results of [`Cache::undo_to`] by revision and namespace, for the next pages. They hold
    /// unpacked objects, so they last only until the next check of age.
    undone: BTreeMap<(u64, String), Collection>,
}

/// A [`Change`] in a log.
#[derive(Clone, Debug)]
struct Entry {
    published: MonotonicTime,
    revision: u64,
    old: Option<Version>,
    new: Option<Version>,
}

/// The changes whose old object has yet to be packed.
#[derive(Debug, Default)]
pub(super) struct Unpacked {
    /// The resource, number and size of each, the oldest first.
    changes: VecDeque<(Arc<str>, u64, usize)>,
    bytes: usize,
}

impl Entry {
    fn logged_bytes(&self) -> usize {
        CHANGE_BYTES + self.old.as_ref().map_or(0, Version::stored_bytes)
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.old.iter().chain(&self.new)
    }

    fn unpack(self) -> Change {
        Change {
            revision: self.revision,
            old: self.old.map(Version::unpack),
            new: self.new.map(Version::unpack),
        }
    }
}

impl State {
    fn log(&mut self, resource: Arc<str>) -> &mut Log {
        let dropped = self.removed;
        self.logs.entry(resource).or_insert_with(|| Log {
            dropped,
            ..Log::default()
        })
    }

    /// Appends changes to a resource's log, and wakes their watchers.
    pub(super) fn append(&mut self, resource: Arc<str>, changes: Vec<Change>, now: MonotonicTime) {
        let first = self.log(resource.clone()).end();
        for (number, change) in (first..).zip(&changes) {
            if let Some(old) = &change.old {
                let bytes = CHANGE_BYTES + old.stored().len();
                self.unpacked.bytes += bytes;
                (self.unpacked.changes).push_back((resource.clone(), number, bytes));
            }
        }

        let collection_bytes = self.view.collection(&resource).stored_bytes();
        let log = self.log(resource);
        let before = log.bytes;
        changes.into_iter().for_each(|change| log.push(change, now));
        log.waiting.all.wake();
        log.trim(now, collection_bytes);
        let after = log.bytes;
        self.logged_bytes = self.logged_bytes + after - before;
        while self.logged_bytes > MAX_TOTAL_BYTES.max(self.view.stored_bytes())
            && let Some(largest) = self.logs.values_mut().max_by_key(|log| log.bytes)
        {
            self.logged_bytes -= largest.drop_oldest();
        }

        while self.unpacked.bytes > MAX_UNPACKED_BYTES
            && let Some((resource, number, bytes)) = self.unpacked.changes.pop_front()
        {
            self.unpacked.bytes -= bytes;
            if let Some(log) = self.logs.get_mut(&resource) {
                log.pack(number);
            }
        }
    }

    /// Records that changes up to `revision` were missed, which expires every watcher.
    pub(super) fn skip_to(&mut self, revision: u64) {
        self.logs.values_mut().for_each(|log| log.skip_to(revision));
        (self.floor, self.removed, self.logged_bytes) = (revision, 0, 0);
        self.quiet = None;
    }

    /// Drops old changes, and removes the empty logs of resources that are no longer served.
    pub(super) fn expire(&mut self, now: MonotonicTime, is_served: impl Fn(&str) -> bool) {
        self.logs.retain(|resource, log| {
            log.trim(now, self.view.collection(resource).stored_bytes());
            log.undone.clear();
            log.changes.shrink_to(2 * log.changes.len());
            if log.changes.is_empty() {
                log.packer = Packer::default();
            }
            let is_used = !log.changes.is_empty() || !log.waiting.is_empty() || is_served(resource);
            if !is_used {
                self.removed = self.removed.max(log.dropped);
                self.view.forget(resource);
                self.spare = None;
            }
            is_used
        });
        self.logged_bytes = self.logs.values().map(|log| log.bytes).sum();

        let unpacked = &mut self.unpacked;
        unpacked.changes.retain(|(resource, number, _)| {
            (self.logs.get(resource)).is_some_and(|log| log.first <= *number)
        });
        unpacked.changes.shrink_to(2 * unpacked.changes.len());
        unpacked.bytes = unpacked.changes.iter().map(|(.., bytes)| bytes).sum();
    }
}

impl Log {
    fn trim(&mut self, now: MonotonicTime, collection_bytes: usize) {
        let mut slowest = None;
        while let Some(oldest) = self.changes.front() {
            // The store's history may be too short for the later pages of a list, also of one whose
            // collection has made room for those of newer lists.
            let is_paged = !self.kept.is_empty();
            let max_bytes = match now - oldest.published {
                age if age < RECENT_AGE => MAX_RECENT_BYTES,
                age if age < MAX_AGE && is_paged => MAX_RECENT_BYTES,
                age if age < MAX_AGE => MAX_BYTES,
                _ => 0,
            };
            if self.bytes <= max_bytes {
                return;
            }

            // A watcher that expires reads the whole collection again, which is worse for a busy
            // server than the changes that it has yet to read.
            if max_bytes > 0 && self.bytes <= collection_bytes {
                let find = || self.waiting.all.slowest_from(self.first);
                if *slowest.get_or_insert_with(find) == Some(self.first) {
                    return;
                }
            }
            self.drop_oldest();
        }
    }

    /// Packs the old object of a change, there and in the change that wrote it.
    fn pack(&mut self, number: u64) {
        let Some(index) = number.checked_sub(self.first) else {
            return;
        };
        let Some(change) = self.changes.get_mut(index as usize) else {
            return;
        };
        let Some(Version::Whole(object)) = change.old.clone() else {
            return;
        };
        let Some(packed) = self.packer.pack(&object) else {
            return;
        };
        change.old = Some(packed.clone());

        let revision = object.revision();
        let start = self.changes.partition_point(|c| c.revision < revision);
        let later = self.changes.range_mut(start..);
        let mut written = later.take_while(|c| c.revision == revision);
        let is_same = |new: &Version| matches!(new, Version::Whole(o) if Arc::ptr_eq(o, &object));
        if let Some(change) = written.find(|c| c.new.as_ref().is_some_and(is_same)) {
            change.new = Some(packed);
        }
    }

    /// Drops one change, and returns its size.
    fn drop_oldest(&mut self) -> usize {
        let Some(change) = self.changes.pop_front() else {
            return 0;
        };
        let number = self.first;
        self.first += 1;
        self.bytes -= change.logged_bytes();
        self.dropped = change.revision;
        self.kept.retain(|revision, _| *revision >= change.revision);
        self.waiting.all.drop_change(number);
        self.waiting
            .visit(&change, |watchers| watchers.drop_change(number));
        change.logged_bytes()
    }

    fn skip_to(&mut self, revision: u64) {
        (self.first, self.dropped) = (self.end() + 1, revision);
        self.changes.clear();
        self.kept.clear();
        self.undone.clear();
        self.bytes = 0;
        for watchers in self.waiting.iter_mut() {
            watchers.dropped_before = self.first;
            watchers.numbers.clear();
            watchers.wake();
        }
    }

    /// Appends a change, and wakes its watchers other than those of [`Scope::All`].
    fn push(&mut self, change: Change, now: MonotonicTime) {
        let change = Entry {
            published: now,
            revision: change.revision,
            old: change.old.map(Version::Whole),
            new: change.new.map(Version::Whole),
        };
        let number = self.end();
        self.waiting.visit(&change, |watchers| {
            watchers.numbers.push_back(number);
            watchers.wake();
        });
        self.bytes += change.logged_bytes();
        self.changes.push_back(change);
    }

    fn end(&self) -> u64 {
        self.first + self.changes.len() as u64
    }
}

impl Scope {
    /// Returns the narrowest scope that contains every object that a selector matches. `namespace`
    /// is `None` for a cluster-scoped resource, and empty for all namespaces.
    pub(crate) fn of(resource: &str, namespace: Option<&str>, selector: &Selector) -> Self {
        let only = |field| selector.only(field).filter(|value| !value.is_empty());
        let namespace = match namespace {
            Some("") => only("metadata.namespace").or(namespace),
            _ => namespace,
        };
        let node = only("spec.nodeName").filter(|_| resource == INDEXED_BY_NODE);
        match (only("metadata.name"), node, namespace) {
            (Some(name), ..) if namespace != Some("") => {
                Self::Object(key_of(namespace.unwrap_or(""), name).into())
            }
            (_, Some(node), _) => Self::Node(node.into()),
            (.., None | Some("")) => Self::All,
            (.., Some(namespace)) => Self::Namespace(namespace.into()),
        }
    }

    fn has(&self, change: &Entry) -> bool {
        change.versions().any(|o| match self {
            Self::All => true,
            Self::Namespace(ns) => o.namespace() == &**ns,
            Self::Object(key) => o.key() == key,
            Self::Node(node) => o.node() == **node,
        })
    }
}

/// A position in the change log of a resource.
#[derive(Debug)]
pub struct Watcher {
    cache: Arc<Cache>,
    resource: Arc<str>,
    scope: Scope,
    id: u64,
    cursor: Arc<Cursor>,
    is_caught_up: bool,
}

impl Cache {
    /// Starts a watch of the resource `GROUP/PLURAL` at the current revision, and returns the view
    /// at that revision too.
    pub fn watch_from_now(self: &Arc<Self>, resource: &str, scope: Scope) -> (View, Watcher) {
        let mut state = self.lock();
        let view = state.view.clone();
        let resource: Arc<str> = resource.into();
        let log = state.log(resource.clone());
        let next = log.end();
        (view, self.register(log, resource, scope, next))
    }

    /// Starts a watch of the resource `GROUP/PLURAL` that receives all changes after `revision`.
    ///
    /// # Errors
    /// [`Lagged`] if they are no longer all kept.
    pub fn watch_after(
        self: &Arc<Self>,
        resource: &str,
        scope: Scope,
        revision: u64,
    ) -> Result<Watcher, Lagged> {
        let mut state = self.lock();
        let floor = state.floor;
        let quiet = state.quiet.as_ref();
        let quiet_since = quiet.map(|quiet| quiet.since(resource, &scope));
        let resource: Arc<str> = resource.into();
        let log = state.log(resource.clone());
        let oldest = if log.dropped > floor {
            log.dropped
        } else {
            floor.min(quiet_since.unwrap_or(floor))
        };
        if revision < oldest {
            return Err(Lagged { oldest });
        }
        let seen = log.changes.partition_point(|c| c.revision <= revision);
        let next = log.first + seen as u64;
        Ok(self.register(log, resource, scope, next))
    }

    /// Wakes the watchers of a resource, which then check that it is still served.
    pub(crate) fn wake(&self, resource: &str) {
        if let Some(log) = self.lock().logs.get_mut(resource) {
            log.waiting.iter_mut().for_each(|watchers| watchers.wake());
        }
    }

    /// Keeps a collection for the later pages of a list at `revision`. Returns the Unix time for
    /// its tokens: `now`, or that of a recent list, so that equal requests get equal tokens.
    pub(crate) fn keep(
        &self,
        resource: &str,
        revision: u64,
        collection: &Collection,
        now: u64,
    ) -> u64 {
        let mut state = self.lock();
        let log = state.log(resource.into());
        let earlier = log.kept.get(&revision).map(|(_, issued)| *issued);
        let issued = earlier
            .filter(|issued| now < issued + TOKEN_REUSE_SECONDS)
            .unwrap_or(now);
        if revision >= log.dropped {
            log.kept.insert(revision, (collection.clone(), issued));
        }
        if log.kept.len() > MAX_KEPT_REVISIONS {
            log.kept.pop_first();
        }
        issued
    }

    /// Returns a collection as of a revision that the cache has reached, if it still has that state.
    pub(crate) fn collection_at(&self, resource: &str, revision: u64) -> Option<Collection> {
        let state = self.lock();
        let latest = state.view.collection(resource);
        if latest.changed().max(state.floor) <= revision {
            return Some(latest.clone());
        }
        Some(state.logs.get(resource)?.kept.get(&revision)?.0.clone())
    }

    /// Returns a collection in which the objects of `namespace`, or of all if it is empty, are as of
    /// a revision that the cache has reached. It undoes the later changes, if the log has them all.
    pub(crate) fn undo_to(
        &self,
        resource: &str,
        namespace: &str,
        revision: u64,
    ) -> Option<Collection> {
        let state = self.lock();
        let (resource, log) = state.logs.get_key_value(resource)?;
        if revision < state.floor.max(log.dropped) {
            return None;
        }
        let place = (revision, namespace.to_owned());
        if let Some(collection) = log.undone.get(&place) {
            return Some(collection.clone());
        }

        let floor = state.floor;
        let start = log.changes.partition_point(|c| c.revision <= revision);
        let scope = match namespace {
            "" => Scope::All,
            _ => Scope::Namespace(namespace.into()),
        };
        let later = log.changes.range(start..).filter(|c| scope.has(c));
        let later = Vec::from_iter(later.cloned());
        let resource = resource.clone();
        let mut view = state.view.clone();
        drop(state);

        let mut undone = BTreeSet::new();
        for change in later {
            let key = change.versions().next()?.key().clone();
            if undone.insert(key.clone()) {
                view.change(&resource, &key, revision, change.old.map(Version::unpack));
            }
        }
        let collection = view.collection(&resource).clone();

        let mut state = self.lock();
        // After a reload, the revision may stand for another state.
        if state.floor == floor
            && let Some(log) = state.logs.get_mut(&resource)
        {
            if log.undone.len() >= MAX_UNDONE {
                log.undone.pop_first();
            }
            log.undone.insert(place, collection.clone());
        }
        Some(collection)
    }

    fn register(
        self: &Arc<Self>,
        log: &mut Log,
        resource: Arc<str>,
        scope: Scope,
        next: u64,
    ) -> Watcher {
        let id = log.next_watcher;
        log.next_watcher += 1;
        let cursor = Arc::new(Cursor {
            next: next.into(),
            wake: Notify::new(),
        });
        let end = log.end();
        log.waiting.add(&scope, id, cursor.clone(), end);
        Watcher {
            cache: self.clone(),
            resource,
            scope,
            id,
            cursor,
            is_caught_up: false,
        }
    }
}

impl Watcher {
    /// Returns the next changes and the revision up to which the watcher is then complete. There
    /// are at most `most` changes, fewer if they are large, and possibly none.
    ///
    /// # Errors
    /// [`Lagged`] if this watcher was too slow.
    pub fn take(&mut self, most: usize) -> Result<(Vec<Change>, u64), Lagged> {
        let (entries, revision) = self.take_entries(most)?;
        // Outside of the lock
        Ok((entries.into_iter().map(Entry::unpack).collect(), revision))
    }

    fn take_entries(&mut self, most: usize) -> Result<(Vec<Entry>, u64), Lagged> {
        let state = self.cache.lock();
        let revision = state.view.revision();
        let Some(log) = state.logs.get(&self.resource) else {
            self.is_caught_up = true;
            return Ok((Vec::new(), revision));
        };
        let watchers = log.waiting.of(&self.scope);
        let mut next = self.cursor.next.load(Relaxed);
        self.is_caught_up = false;
        if next < log.first {
            if next < watchers.dropped_before {
                let oldest = log.dropped;
                return Err(Lagged { oldest });
            }
            next = log.first;
        }

        let mut found = Vec::new();
        let mut bytes = 0;
        let complete_to = loop {
            next = watchers.seek(next).unwrap_or(log.end());
            let Some(change) = log.changes.get((next - log.first) as usize) else {
                self.is_caught_up = true;
                break revision;
            };
            if found.len() == most || bytes >= MAX_TAKEN_BYTES {
                break change.revision - 1;
            }
            if watchers.is_indexed(next) || self.scope.has(change) {
                let sizes = change.versions().map(Version::stored_bytes);
                bytes += sizes.max().unwrap_or(0);
                found.push(change.clone());
            }
            next += 1;
        };
        self.cursor.next.store(next, Relaxed);
        Ok((found, complete_to))
    }

    /// Returns whether the last [`take`](Self::take) left no change, so that any further one ends a
    /// [`wait`](Self::wait).
    pub(crate) fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    /// Waits until there may be changes.
    pub async fn wait(&self) {
        self.cursor.wake.notified().await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        if let Some(log) = state.logs.get_mut(&self.resource) {
            log.waiting.remove(&self.scope, self.id);
        }
    }
}

#[cfg(test)]
mod tests;
