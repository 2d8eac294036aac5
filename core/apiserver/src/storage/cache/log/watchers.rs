//! The watchers of one log, by scope, so that a change visits only those that it concerns.

use super::{Entry, Scope};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::sync::Notify;

type ByName = BTreeMap<Arc<str>, Watchers>;

#[derive(Debug, Default)]
pub(super) struct Scopes {
    pub(super) all: Watchers,
    namespaces: ByName,
    objects: ByName,
    nodes: ByName,
}

/// The watchers of one scope.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_id: BTreeMap<u64, Arc<Cursor>>,
    /// The number that follows the last dropped change in this scope. A watcher at or after this
    /// position has missed nothing, however many changes of other scopes were dropped.
    pub(super) dropped_before: u64,
    /// The numbers of a narrow scope's changes from `indexed_from` on, so that its watchers do not
    /// read the others.
    pub(super) numbers: VecDeque<u64>,
    indexed_from: Option<u64>,
}

/// The part of a watcher that its log sees.
#[derive(Debug)]
pub(super) struct Cursor {
    /// The number of the next change to read. It is used only under the lock of the logs.
    pub(super) next: AtomicU64,
    pub(super) wake: Notify,
}

impl Scopes {
    /// Adds a watcher to a log whose next change will have the number `end`.
    pub(super) fn add(&mut self, scope: &Scope, id: u64, cursor: Arc<Cursor>, end: u64) {
        let watchers = match self.narrow(scope) {
            Some((map, name)) => map.entry(name).or_insert_with(|| Watchers {
                indexed_from: Some(end),
                ..Watchers::default()
            }),
            None => &mut self.all,
        };
        watchers.by_id.insert(id, cursor);
    }

    pub(super) fn remove(&mut self, scope: &Scope, id: u64) {
        let Some((map, name)) = self.narrow(scope) else {
            self.all.by_id.remove(&id);
            return;
        };
        if let Some(watchers) = map.get_mut(&name) {
            watchers.by_id.remove(&id);
            if watchers.by_id.is_empty() {
                map.remove(&name);
            }
        }
    }

    /// Returns the watchers of a scope that has some.
    pub(super) fn of(&self, scope: &Scope) -> &Watchers {
        match scope {
            Scope::All => &self.all,
            Scope::Namespace(namespace) => &self.namespaces[namespace],
            Scope::Object(key) => &self.objects[key],
            Scope::Node(node) => &self.nodes[node],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        let narrow = [&self.namespaces, &self.objects, &self.nodes];
        self.all.by_id.is_empty() && narrow.iter().all(|map| map.is_empty())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Watchers> {
        let narrow = [&mut self.namespaces, &mut self.objects, &mut self.nodes];
        std::iter::once(&mut self.all).chain(narrow.into_iter().flat_map(BTreeMap::values_mut))
    }

    /// Visits each scope besides [`Scope::All`] that has watchers and contains a change.
    pub(super) fn visit(&mut self, change: &Entry, mut visit: impl FnMut(&mut Watchers)) {
        let Some(any) = change.versions().next() else {
            return;
        };
        let mut visit_in = |map: &mut ByName, name: &str| {
            if let Some(watchers) = map.get_mut(name) {
                visit(watchers);
            }
        };
        // Without watchers the object is not read, whose memory is cold when its change is dropped.
        if !self.objects.is_empty() {
            visit_in(&mut self.objects, any.key());
        }
        if !self.namespaces.is_empty() {
            visit_in(&mut self.namespaces, any.namespace());
        }
        if !self.nodes.is_empty() {
            let first = any.node();
            visit_in(&mut self.nodes, &first);
            if let Some(second) = change.versions().nth(1).map(|version| version.node())
                && second != first
            {
                visit_in(&mut self.nodes, &second);
            }
        }
    }

    fn narrow(&mut self, scope: &Scope) -> Option<(&mut ByName, Arc<str>)> {
        match scope {
            Scope::All => None,
            Scope::Namespace(namespace) => Some((&mut self.namespaces, namespace.clone())),
            Scope::Object(key) => Some((&mut self.objects, key.clone())),
            Scope::Node(node) => Some((&mut self.nodes, node.clone())),
        }
    }
}

impl Watchers {
    pub(super) fn wake(&self) {
        for cursor in self.by_id.values() {
            cursor.wake.notify_one();
        }
    }

    /// Returns the lowest position that is not before `first`.
    pub(super) fn slowest_from(&self, first: u64) -> Option<u64> {
        let positions = self.by_id.values().map(|cursor| cursor.next.load(Relaxed));
        positions.filter(|next| *next >= first).min()
    }

    /// Returns whether [`seek`](Self::seek) knows if a change is of this scope.
    pub(super) fn is_indexed(&self, number: u64) -> bool {
        self.indexed_from.is_some_and(|from| number >= from)
    }

    /// Returns the first number from `next` on that may be of this scope; `None` if none is.
    pub(super) fn seek(&self, next: u64) -> Option<u64> {
        if !self.is_indexed(next) {
            return Some(next);
        }
        self.numbers
            .get(self.numbers.partition_point(|number| *number < next))
            .copied()
    }

    /// Records that the log's oldest change, which is of this scope, was dropped.
    pub(super) fn drop_change(&mut self, number: u64) {
        self.dropped_before = number + 1;
        self.numbers.pop_front_if(|oldest| *oldest == number);
    }
}
