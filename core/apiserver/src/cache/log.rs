//! The latest changes of a resource, and who waits for them.

use super::{Cache, Object, State, View};
use luthier_env::Mono;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// One object changed.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision that did it.
    pub revision: u64,
    /// What was there.
    pub old: Option<Arc<Object>>,
    /// What is there now; none if it was deleted.
    pub new: Option<Arc<Object>>,
}

/// Of which objects a watcher wants to hear. It hears of no others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Of all
    All,
    /// Of those in a namespace
    Namespace(Arc<str>),
    /// Of one, by its key
    Object(Arc<str>),
    /// Of pods on a node
    Node(Arc<str>),
}

/// The changes that a watcher should have seen next are no longer kept.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Lagged {
    /// Changes after this revision are kept.
    pub oldest: u64,
}

/// The size of a resource's log, counted in bytes of the objects that only the log holds.
const MAX_BYTES: usize = 8 << 20;
/// Changes this recent may take more: a client whose server hangs needs time to notice, and to resume at another.
const RECENT: Duration = Duration::from_secs(60);
const MAX_RECENT_BYTES: usize = 64 << 20;
/// The size of the logs of all resources.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// The age of the oldest change: kube-apiserver's compaction interval.
const MAX_AGE: Duration = Duration::from_secs(300);
/// Charged for each change besides its old object.
const CHANGE_BYTES: usize = 256;
/// A watcher takes no further change once it has this many bytes of objects.
const MAX_TAKEN_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// Number of the first change that is kept.
    first: u64,
    /// Each with the time at which it was published.
    changes: VecDeque<(Mono, Change)>,
    bytes: usize,
    /// Revision of the last change that was dropped.
    dropped: u64,
    waiting: BTreeMap<Scope, Watchers>,
    next_watcher: u64,
}

/// The watchers of one scope.
#[derive(Debug, Default)]
struct Watchers {
    by_id: BTreeMap<u64, Arc<Notify>>,
    /// The number after that of the last dropped change in this scope. A watcher whose place is
    /// not before it has missed nothing, however many changes of other scopes were dropped.
    dropped_before: u64,
}

impl Change {
    fn logged_bytes(&self) -> usize {
        CHANGE_BYTES + self.old.as_ref().map_or(0, |old| old.stored().len())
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
    pub(super) fn append(&mut self, resource: Arc<str>, changes: Vec<Change>, now: Mono) {
        let log = self.log(resource);
        let (before, count) = (log.bytes, changes.len());
        for change in changes {
            log.bytes += change.logged_bytes();
            log.changes.push_back((now, change));
        }
        log.wake(count);
        log.trim(now);
        let after = log.bytes;
        self.logged_bytes = self.logged_bytes + after - before;
        while self.logged_bytes > MAX_TOTAL_BYTES
            && let Some(largest) = self.logs.values_mut().max_by_key(|log| log.bytes)
        {
            self.logged_bytes -= largest.drop_oldest();
        }
    }

    /// Changes up to `revision` were missed: every watcher loses its place.
    pub(super) fn skip_to(&mut self, revision: u64) {
        self.logs.values_mut().for_each(|log| log.skip_to(revision));
        (self.floor, self.removed, self.logged_bytes) = (revision, 0, 0);
    }

    /// Drops old changes, and removes the empty logs of resources that are no longer served.
    pub(super) fn expire(&mut self, now: Mono, is_served: impl Fn(&str) -> bool) {
        self.logs.retain(|resource, log| {
            log.trim(now);
            log.changes.shrink_to(2 * log.changes.len());
            let is_used = !log.changes.is_empty() || !log.waiting.is_empty() || is_served(resource);
            if !is_used {
                self.removed = self.removed.max(log.dropped);
                self.view.forget(resource);
            }
            is_used
        });
        self.logged_bytes = self.logs.values().map(|log| log.bytes).sum();
    }
}

impl Log {
    fn trim(&mut self, now: Mono) {
        while let Some((published, _)) = self.changes.front() {
            let max_bytes = match now - *published {
                age if age < RECENT => MAX_RECENT_BYTES,
                age if age < MAX_AGE => MAX_BYTES,
                _ => 0,
            };
            if self.bytes <= max_bytes {
                return;
            }
            self.drop_oldest();
        }
    }

    /// Drops one change, and returns its size.
    fn drop_oldest(&mut self) -> usize {
        let Some((_, change)) = self.changes.pop_front() else {
            return 0;
        };
        self.first += 1;
        self.bytes -= change.logged_bytes();
        self.dropped = change.revision;
        for scope in self.narrow_scopes(&change).iter().chain([&Scope::All]) {
            if let Some(watchers) = self.waiting.get_mut(scope) {
                watchers.dropped_before = self.first;
            }
        }
        change.logged_bytes()
    }

    fn skip_to(&mut self, revision: u64) {
        (self.first, self.dropped) = (self.end() + 1, revision);
        self.changes.clear();
        self.bytes = 0;
        for watchers in self.waiting.values_mut() {
            watchers.dropped_before = self.first;
            watchers.by_id.values().for_each(|w| w.notify_one());
        }
    }

    /// Wakes those who wait for one of the last `count` changes.
    fn wake(&self, count: usize) {
        let wake = |scope: &Scope| {
            let watchers = self.waiting.get(scope).into_iter();
            watchers
                .flat_map(|all| all.by_id.values())
                .for_each(|w| w.notify_one());
        };
        if count > 0 {
            wake(&Scope::All);
        }
        for (_, change) in self.changes.range(self.changes.len() - count..) {
            self.narrow_scopes(change).iter().for_each(wake);
        }
    }

    /// The scopes besides [`Scope::All`] that have a change. Some without watchers are left out.
    fn narrow_scopes(&self, change: &Change) -> Vec<Scope> {
        let objects = [&change.old, &change.new].map(|o| o.as_deref());
        let narrowest = self.waiting.keys().next_back();
        let any = objects[1].or(objects[0]);
        let Some(any) = any.filter(|_| narrowest > Some(&Scope::All)) else {
            return Vec::new();
        };
        let mut scopes = vec![Scope::Object(any.key().clone())];
        if !any.namespace().is_empty() {
            scopes.push(Scope::Namespace(any.namespace().into()));
        }
        // looking for the field would parse objects that are not pods
        if matches!(narrowest, Some(Scope::Node(_))) {
            let nodes = objects
                .into_iter()
                .flatten()
                .map(|o| o.field("spec.nodeName"));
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
    fn has(&self, change: &Change) -> bool {
        let mut objects = change.old.iter().chain(&change.new);
        objects.any(|o| match self {
            Self::All => true,
            Self::Namespace(ns) => o.namespace() == &**ns,
            Self::Object(key) => o.key() == key,
            Self::Node(node) => o.field("spec.nodeName") == **node,
        })
    }
}

/// A place in the log of a resource.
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
    /// Follows a resource called `GROUP/PLURAL` from now on, and gives what is there now.
    pub fn watch_from_now(self: &Arc<Self>, resource: &str, scope: Scope) -> (View, Watcher) {
        let mut state = self.lock();
        let view = state.view.clone();
        let resource: Arc<str> = resource.into();
        let log = state.log(resource.clone());
        let next = log.end();
        (view, self.register(log, resource, scope, next))
    }

    /// Follows a resource called `GROUP/PLURAL`: all changes after `revision`.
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
        let seen = log.changes.partition_point(|(_, c)| c.revision <= revision);
        let next = log.first + seen as u64;
        Ok(self.register(log, resource, scope, next))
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
        let waiting = log.waiting.entry(scope.clone()).or_default();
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
    /// The next changes, at most `most` and fewer if they are large, which may be none, and the revision up to which nothing else is to come.
    ///
    /// # Errors
    /// [`Lagged`] if this watcher was too slow.
    pub fn take(&mut self, most: usize) -> Result<(Vec<Change>, u64), Lagged> {
        let state = self.cache.lock();
        let revision = state.view.revision();
        let Some(log) = state.logs.get(&self.resource) else {
            return Ok((Vec::new(), revision));
        };
        if self.next < log.first {
            let watchers = log.waiting.get(&self.scope);
            if watchers.is_none_or(|watchers| self.next < watchers.dropped_before) {
                let oldest = log.dropped;
                return Err(Lagged { oldest });
            }
            self.next = log.first;
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (_, change) in log.changes.range((self.next - log.first) as usize..) {
            if found.len() == most || bytes >= MAX_TAKEN_BYTES {
                return Ok((found, change.revision - 1));
            }
            self.next += 1;
            if self.scope.has(change) {
                let objects = change.old.iter().chain(&change.new);
                bytes += objects.map(|o| o.stored().len()).max().unwrap_or(0);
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
