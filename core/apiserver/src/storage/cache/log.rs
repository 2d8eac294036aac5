//! The log of a resource's recent changes, and its watchers.

use super::{
    Cache, Collection, Object, State, View,
    version::{Packer, Version},
    view::INDEXED_BY_NODE,
};
use crate::{request::Selector, storage::key_of};
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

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
/// The size of the logs of all resources.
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
    waiting: BTreeMap<Scope, Watchers>,
    next_watcher: u64,
    /// The collections of paged lists and their times, by revision. Each goes with the first change
    /// after it, so that it holds no object which the log has dropped.
    kept: BTreeMap<u64, (Collection, u64)>,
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

/// The watchers of one scope.
#[derive(Debug, Default)]
struct Watchers {
    by_id: BTreeMap<u64, Arc<Notify>>,
    /// The number that follows the last dropped change in this scope. A watcher at or after this
    /// position has missed nothing, however many changes of other scopes were dropped.
    dropped_before: u64,
    /// The numbers of a narrow scope's changes from `indexed_from` on, so that its watchers do not
    /// read the others.
    numbers: VecDeque<u64>,
    indexed_from: u64,
}

impl Watchers {
    fn wake(&self) {
        self.by_id.values().for_each(|watcher| watcher.notify_one());
    }

    /// Returns the first number from `next` on that may be of this scope; `None` if none is.
    fn seek(&self, next: u64) -> Option<u64> {
        if next < self.indexed_from {
            return Some(next);
        }
        self.numbers
            .get(self.numbers.partition_point(|number| *number < next))
            .copied()
    }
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

        let log = self.log(resource);
        let before = log.bytes;
        changes.into_iter().for_each(|change| log.push(change, now));
        log.waiting
            .get(&Scope::All)
            .into_iter()
            .for_each(Watchers::wake);
        log.trim(now);
        let after = log.bytes;
        self.logged_bytes = self.logged_bytes + after - before;
        while self.logged_bytes > MAX_TOTAL_BYTES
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
    }

    /// Drops old changes, and removes the empty logs of resources that are no longer served.
    pub(super) fn expire(&mut self, now: MonotonicTime, is_served: impl Fn(&str) -> bool) {
        self.logs.retain(|resource, log| {
            log.trim(now);
            log.changes.shrink_to(2 * log.changes.len());
            if log.changes.is_empty() {
                log.packer = Packer::default();
            }
            let is_used = !log.changes.is_empty() || !log.waiting.is_empty() || is_served(resource);
            if !is_used {
                self.removed = self.removed.max(log.dropped);
                self.view.forget(resource);
            }
            is_used
        });
        self.logged_bytes = self.logs.values().map(|log| log.bytes).sum();

        let unpacked = &mut self.unpacked;
        unpacked.changes.retain(|(resource, number, _)| {
            (self.logs.get(resource)).is_some_and(|log| log.first <= *number)
        });
        unpacked.bytes = unpacked.changes.iter().map(|(.., bytes)| bytes).sum();
    }
}

impl Log {
    fn trim(&mut self, now: MonotonicTime) {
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
        self.first += 1;
        self.bytes -= change.logged_bytes();
        self.dropped = change.revision;
        self.kept.retain(|revision, _| *revision >= change.revision);
        for scope in self.narrow_scopes(&change).iter().chain([&Scope::All]) {
            if let Some(watchers) = self.waiting.get_mut(scope) {
                watchers.dropped_before = self.first;
                if watchers.numbers.front() == Some(&(self.first - 1)) {
                    watchers.numbers.pop_front();
                }
            }
        }
        change.logged_bytes()
    }

    fn skip_to(&mut self, revision: u64) {
        (self.first, self.dropped) = (self.end() + 1, revision);
        self.changes.clear();
        self.kept.clear();
        self.bytes = 0;
        for watchers in self.waiting.values_mut() {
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
        for scope in self.narrow_scopes(&change) {
            if let Some(watchers) = self.waiting.get_mut(&scope) {
                watchers.numbers.push_back(number);
                watchers.wake();
            }
        }
        self.bytes += change.logged_bytes();
        self.changes.push_back(change);
    }

    /// Returns the scopes besides [`Scope::All`] that have a change. Some without watchers are left
    /// out.
    fn narrow_scopes(&self, change: &Entry) -> Vec<Scope> {
        let narrowest = self.waiting.keys().next_back();
        let any = change.versions().next();
        let Some(any) = any.filter(|_| narrowest > Some(&Scope::All)) else {
            return Vec::new();
        };
        let mut scopes = vec![Scope::Object(any.key().clone())];
        if !any.namespace().is_empty() {
            scopes.push(Scope::Namespace(any.namespace().into()));
        }
        // Looking for the field would scan objects that are not pods.
        if matches!(narrowest, Some(Scope::Node(_))) {
            let nodes = change.versions().map(Version::node);
            scopes.extend(nodes.map(|node| Scope::Node((&*node).into())));
            scopes.dedup();
        }
        scopes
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
    next: u64,
    id: u64,
    wake: Arc<Notify>,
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
        let resource: Arc<str> = resource.into();
        let log = state.log(resource.clone());
        let oldest = floor.max(log.dropped);
        if revision < oldest {
            return Err(Lagged { oldest });
        }
        let seen = log.changes.partition_point(|c| c.revision <= revision);
        let next = log.first + seen as u64;
        Ok(self.register(log, resource, scope, next))
    }

    /// Wakes the watchers of a resource, which then check that it is still served.
    pub(crate) fn wake(&self, resource: &str) {
        if let Some(log) = self.lock().logs.get(resource) {
            log.waiting.values().for_each(Watchers::wake);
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
        Some(view.collection(&resource).clone())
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
        let wake = Arc::new(Notify::new());
        let indexed_from = if scope == Scope::All {
            u64::MAX
        } else {
            log.end()
        };
        let waiting = log
            .waiting
            .entry(scope.clone())
            .or_insert_with(|| Watchers {
                indexed_from,
                ..Watchers::default()
            });
        waiting.by_id.insert(id, wake.clone());
        Watcher {
            cache: self.clone(),
            resource,
            scope,
            next,
            id,
            wake,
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
            return Ok((Vec::new(), revision));
        };
        let watchers = &log.waiting[&self.scope];
        if self.next < log.first {
            if self.next < watchers.dropped_before {
                let oldest = log.dropped;
                return Err(Lagged { oldest });
            }
            self.next = log.first;
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        loop {
            self.next = watchers.seek(self.next).unwrap_or(log.end());
            let Some(change) = log.changes.get((self.next - log.first) as usize) else {
                break;
            };
            if found.len() == most || bytes >= MAX_TAKEN_BYTES {
                return Ok((found, change.revision - 1));
            }
            self.next += 1;
            if self.scope.has(change) {
                let sizes = change.versions().map(Version::stored_bytes);
                bytes += sizes.max().unwrap_or(0);
                found.push(change.clone());
            }
        }
        Ok((found, revision))
    }

    /// Waits until there may be changes.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        let Some(log) = state.logs.get_mut(&self.resource) else {
            return;
        };
        if let Some(waiting) = log.waiting.get_mut(&self.scope) {
            waiting.by_id.remove(&self.id);
            if waiting.by_id.is_empty() {
                log.waiting.remove(&self.scope);
            }
        }
    }
}

#[cfg(test)]
mod tests;
