//! The latest changes of a resource, and who waits for them.

use super::{Cache, Object, View};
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

/// How much of the past a resource keeps: bytes of objects that only the log holds. At least [`KEPT`] changes stay.
const KEPT_BYTES: usize = 8 << 20;
const KEPT: usize = 1024;
/// Changes this recent may take more: a client whose server hangs needs time to notice, and to resume at another.
const RECENT: Duration = Duration::from_secs(60);
const RECENT_BYTES: usize = 64 << 20;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// Number of the first change that is kept.
    first: u64,
    /// Each with the time at which it was published.
    changes: VecDeque<(Mono, Change)>,
    bytes: usize,
    /// Revision of the last change that was dropped.
    dropped: u64,
    waiting: BTreeMap<Scope, BTreeMap<u64, Arc<Notify>>>,
    next_watcher: u64,
}

impl Log {
    pub(super) fn push(&mut self, change: Change, now: Mono) {
        let size = |c: &Change| c.old.as_ref().map_or(64, |o| o.stored().len() + 64);
        self.bytes += size(&change);
        self.changes.push_back((now, change));
        while self.is_overfull(now)
            && let Some((_, old)) = self.changes.pop_front()
        {
            self.first += 1;
            self.bytes -= size(&old);
            self.dropped = old.revision;
        }
    }

    fn is_overfull(&self, now: Mono) -> bool {
        let recent = self
            .changes
            .front()
            .is_some_and(|(at, _)| now - *at < RECENT);
        self.changes.len() > KEPT && self.bytes > if recent { RECENT_BYTES } else { KEPT_BYTES }
    }

    /// Changes up to `revision` were missed: every watcher loses its place.
    pub(super) fn skip_to(&mut self, revision: u64) {
        (self.first, self.dropped) = (self.end() + 1, revision);
        self.changes.clear();
        self.bytes = 0;
        let waiting = self.waiting.values().flatten();
        waiting.for_each(|(_, w)| w.notify_one());
    }

    /// Wakes those who wait for one of the last `count` changes.
    pub(super) fn wake(&self, count: usize) {
        let start = self.changes.len().saturating_sub(count);
        let wake = |scope: &Scope| {
            let waiting = self.waiting.get(scope).into_iter().flatten();
            waiting.for_each(|(_, w)| w.notify_one());
        };
        if count > 0 {
            wake(&Scope::All);
        }
        if self.waiting.keys().all(|s| *s == Scope::All) {
            return;
        }
        let by_node = matches!(self.waiting.keys().next_back(), Some(Scope::Node(_)));
        for (_, change) in self.changes.range(start..) {
            let objects = [&change.old, &change.new].map(|o| o.as_deref());
            let Some(any) = objects[1].or(objects[0]) else {
                continue;
            };
            wake(&Scope::Object(any.key().clone()));
            if !any.namespace().is_empty() {
                wake(&Scope::Namespace(any.namespace().into()));
            }
            if !by_node {
                continue; // looking for the field would parse objects that are not pods
            }
            let mut last = String::new();
            for object in objects.into_iter().flatten() {
                let node = object.field("spec.nodeName");
                if !node.is_empty() && *node != last {
                    wake(&Scope::Node((&*node).into()));
                    last = node.into_owned();
                }
            }
        }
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
        let log = state.logs.entry(resource.clone()).or_default();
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
        let log = state.logs.entry(resource.clone()).or_default();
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
        waiting.insert(id, wake.clone());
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
    /// The next changes, at most `most`, which may be none, and the revision up to which nothing else is to come.
    ///
    /// # Errors
    /// [`Lagged`] if this watcher was too slow.
    pub fn take(&mut self, most: usize) -> Result<(Vec<Change>, u64), Lagged> {
        let state = self.cache.lock();
        let revision = state.view.revision();
        let Some(log) = state.logs.get(&self.resource) else {
            return Ok((Vec::new(), revision));
        };
        let Some(start) = self.next.checked_sub(log.first) else {
            let oldest = log.dropped;
            return Err(Lagged { oldest });
        };
        let mut found = Vec::new();
        for (_, change) in log.changes.range(start as usize..) {
            if found.len() == most {
                return Ok((found, change.revision - 1));
            }
            self.next += 1;
            if self.scope.has(change) {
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
            waiting.remove(&self.id);
            if waiting.is_empty() {
                log.waiting.remove(&self.scope);
            }
        }
    }
}
