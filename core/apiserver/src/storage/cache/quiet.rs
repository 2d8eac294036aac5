//! The revisions before a server's start from which watches can resume.
//!
//! The logs begin with the first load of the cache, so every older watch would expire, and all
//! nodes would list at once. But the store's history shows since when a resource has not changed,
//! and a watch from a later revision misses nothing. In a large cluster some pod has always just
//! changed, so the last change is also recorded for the pods of each node.

use super::{Object, Scope, view::INDEXED_BY_NODE};
use crate::storage::keys;
use futures::StreamExt;
use luthier_env::Env;
use luthier_store::{
    Error, ErrorKind, Event, EventKind, KeyRange, KeyValue, Result, Revision, Store, WatchRequest,
};
use std::{collections::BTreeMap, time::Duration};

/// The size of a cluster from which on lists cost more than a reading of the history.
pub(super) const MIN_OBJECTS: usize = 2000;
/// The length of the history that is read. A watch is at most a bookmark behind, which is 30,000
/// revisions with 5,000 nodes.
const MAX_REVISIONS: u64 = 100_000;
/// The time by which the reading may delay the start.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The last changes of resources, up to the revision at which the cache was loaded.
#[derive(Debug)]
pub(super) struct Quiet {
    /// All changes after this revision were read.
    start: u64,
    last_changes: BTreeMap<String, u64>,
    /// The last change of a pod, by the name of its node.
    last_changes_on_nodes: BTreeMap<String, u64>,
    /// The last change of a pod whose node cannot be read. It counts for every node.
    last_change_on_unknown_node: u64,
}

impl Quiet {
    /// Reads the history up to `loaded`. Returns `None` if the store does not deliver all of it.
    pub(super) async fn read(env: &Env, store: &dyn Store, loaded: Revision) -> Option<Self> {
        let cause = match env.timeout(READ_TIMEOUT, scan(store, loaded)).await {
            Ok(Ok(quiet)) => return Some(quiet),
            Ok(Err(error)) => luthier_env::error_chain(&error),
            Err(_) => format!("it takes more than {READ_TIMEOUT:?}"),
        };
        tracing::info!("cannot read the store's history, so watchers must list again: {cause}");
        None
    }

    /// Returns a revision after which no object of `resource` in `scope` was written or deleted
    /// until the load.
    pub(super) fn since(&self, resource: &str, scope: &Scope) -> u64 {
        let or_start = |last_change: Option<&u64>| last_change.copied().unwrap_or(self.start);
        match scope {
            Scope::Node(node) if resource == INDEXED_BY_NODE => {
                let own = or_start(self.last_changes_on_nodes.get(&**node));
                own.max(self.last_change_on_unknown_node)
            }
            _ => or_start(self.last_changes.get(resource)),
        }
    }

    fn record(&mut self, event: &Event, revision: u64) {
        let Some((resource, key)) = keys::split(&event.kv.key) else {
            return;
        };
        self.last_changes.insert(resource.to_owned(), revision);
        if resource != INDEXED_BY_NODE {
            return;
        }

        if !event.is_create() {
            self.record_pod(key, event.prev.as_ref(), revision);
        }
        if event.kind == EventKind::Put {
            self.record_pod(key, Some(&event.kv), revision);
        }
    }

    /// Records a change on the node that a pod had before or after it. `state` is `None` if the
    /// store no longer has that state.
    fn record_pod(&mut self, key: &str, state: Option<&KeyValue>, revision: u64) {
        let decode = |kv: &KeyValue| Object::new(INDEXED_BY_NODE, key, kv.value.clone(), revision);
        match state.map(decode) {
            Some(Ok(pod)) => {
                let node = pod.node().into_owned();
                self.last_changes_on_nodes.insert(node, revision);
            }
            Some(Err(_)) | None => self.last_change_on_unknown_node = revision,
        }
    }
}

async fn scan(store: &dyn Store, loaded: Revision) -> Result<Quiet> {
    let compacted = store.status().await?.compacted;
    let mut quiet = Quiet {
        start: compacted.0.max(loaded.0.saturating_sub(MAX_REVISIONS)),
        last_changes: BTreeMap::new(),
        last_changes_on_nodes: BTreeMap::new(),
        last_change_on_unknown_node: 0,
    };
    if quiet.start >= loaded.0 {
        return Ok(quiet);
    }

    // All keys, so that the revision `loaded` has an event, which marks the end.
    let watch = |start| {
        let request = WatchRequest::new(KeyRange::all()).with_after(Revision(start));
        store.watch(request.with_prev())
    };
    let mut history = match watch(quiet.start).await {
        // The start is among the revisions that a restore has skipped.
        Err(error)
            if let ErrorKind::Compacted { oldest } = *error.kind()
                && oldest < loaded =>
        {
            quiet.start = oldest.0;
            watch(quiet.start).await?
        }
        watched => watched?,
    };
    while let Some(changes) = history.next().await {
        let changes = changes?;
        for event in &changes.events {
            quiet.record(event, changes.revision.0);
        }
        if changes.revision >= loaded {
            return Ok(quiet);
        }
    }
    Err(Error::new(ErrorKind::Unavailable, "watch"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_store::{MemoryStore, StoreExt};

    async fn put_pod(store: &MemoryStore, name: &str, node: &str) -> u64 {
        let pod = format!(
            r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{}},"spec":{{"nodeName":"{node}"}}}}"#
        );
        let key = format!("/registry/core/pods/a/{name}");
        store.put(key, pod).await.unwrap().0
    }

    async fn since_on(env: &Env, store: &MemoryStore, node: &str) -> u64 {
        let loaded = store.status().await.unwrap().revision;
        let quiet = Quiet::read(env, store, loaded).await.unwrap();
        assert_eq!(quiet.since("/pods", &Scope::All), loaded.0);
        quiet.since("/pods", &Scope::Node(node.into()))
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_quiet_since_a_pod_was_last_written_on_it_or_left_it() {
        let env = Env::simulated(1);
        let store = MemoryStore::new(&env);
        put_pod(&store, "deleted", "emptied").await;
        let compacted = put_pod(&store, "old", "idle").await;
        store.compact(Revision(compacted)).await.unwrap();

        let created = put_pod(&store, "new", "filled").await;
        put_pod(&store, "moved", "left").await;
        let moved = put_pod(&store, "moved", "entered").await;
        store.delete("/registry/core/pods/a/deleted").await.unwrap();

        for (node, expected) in [
            ("idle", compacted),
            ("filled", created),
            ("left", moved),
            ("entered", moved),
            ("emptied", moved + 1),
        ] {
            assert_eq!(since_on(&env, &store, node).await, expected, "{node}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn change_of_an_unreadable_pod_counts_for_every_node() {
        let env = Env::simulated(1);
        let store = MemoryStore::new(&env);
        let first = put_pod(&store, "first", "early").await;
        store.compact(Revision(first)).await.unwrap();
        let unreadable = store.put("/registry/core/pods/a/bad", "?").await.unwrap();
        let last = put_pod(&store, "last", "late").await;

        assert_eq!(since_on(&env, &store, "early").await, unreadable.0);
        assert_eq!(since_on(&env, &store, "late").await, last);
    }
}
