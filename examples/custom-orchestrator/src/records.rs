//! The orchestrator's objects, their text encoding in the store, and a cache of them.

use futures::StreamExt;
use luthier_core::MemoryCache;
use luthier_env::Env;
use luthier_store::{EventKind, KeyRange, KeyValue, Revision, Store, StoreExt, WatchRequest};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The name of the cache index that groups records by [`Record::node`].
pub(crate) const NODE_INDEX: &str = "node";
/// The placeholder for an unset field, in stored values and in the node index.
pub(crate) const UNSET: &str = "-";
/// The delay before a failed list or watch is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An object that is stored as one line of text under the key `<PREFIX><name>`.
pub trait Record: Send + Sync + Sized + 'static {
    /// The key prefix of all records of this type.
    const PREFIX: &'static str;

    /// Returns the store key of the record called `name`.
    fn key(name: &str) -> String {
        format!("{}{name}", Self::PREFIX)
    }

    /// Returns the value to store.
    fn encode(&self) -> String;

    /// Parses a value that was written at `revision`. Missing fields get their defaults.
    fn decode(name: &str, value: &str, revision: Revision) -> Self;

    /// Returns the record's name.
    fn name(&self) -> &str;

    /// Returns the name of the node that the record belongs to, if any.
    fn node(&self) -> Option<&str>;
}

/// A workload of one container, stored as `<node> <address> <running|pending>`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Job {
    /// The job's unique name.
    pub name: String,
    /// The node that the job is assigned to, once it is scheduled.
    pub node: Option<String>,
    /// The job's IP address, once its network is attached.
    pub address: Option<String>,
    /// Whether the node has started the container.
    pub running: bool,
    /// The revision of the last write to this job.
    pub revision: Revision,
}

impl Job {
    /// Writes the job if it is unchanged since [`revision`](Self::revision).
    ///
    /// Returns the new revision, or `None` on a conflict. A control loop can ignore a conflict,
    /// because the other write triggers another reconcile.
    ///
    /// # Errors
    /// The store's error if the write fails.
    pub async fn update(&self, store: &dyn Store) -> luthier_store::Result<Option<Revision>> {
        store
            .update(Self::key(&self.name), self.revision, self.encode())
            .await
    }
}

impl Record for Job {
    const PREFIX: &'static str = "jobs/";

    fn encode(&self) -> String {
        let node = self.node.as_deref().unwrap_or(UNSET);
        let address = self.address.as_deref().unwrap_or(UNSET);
        let state = if self.running { "running" } else { "pending" };
        format!("{node} {address} {state}")
    }

    fn decode(name: &str, value: &str, revision: Revision) -> Self {
        let field = |index| value.split(' ').nth(index).filter(|field| *field != UNSET);
        Self {
            name: name.to_owned(),
            node: field(0).map(str::to_owned),
            address: field(1).map(str::to_owned),
            running: field(2) == Some("running"),
            revision,
        }
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn node(&self) -> Option<&str> {
        self.node.as_deref()
    }
}

/// A machine that runs jobs, stored as its CPU capacity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's unique name.
    pub name: String,
    /// The CPU capacity in millicores.
    pub cpu_millis: i64,
    /// The revision of the node's last heartbeat.
    pub revision: Revision,
}

impl Record for Node {
    const PREFIX: &'static str = "nodes/";

    fn encode(&self) -> String {
        self.cpu_millis.to_string()
    }

    fn decode(name: &str, value: &str, revision: Revision) -> Self {
        Self {
            name: name.to_owned(),
            cpu_millis: value.parse().unwrap_or(0),
            revision,
        }
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn node(&self) -> Option<&str> {
        Some(&self.name)
    }
}

/// A cache of all records of one type by name, like an informer's in Kubernetes.
///
/// The index `node` groups the records by node name, with `-` for those without a node.
pub type RecordCache<T> = Arc<MemoryCache<String, T>>;

/// Returns a cache that a background task of `env` keeps in sync with `store`.
pub fn start_cache<T: Record>(env: &Env, store: Arc<dyn Store>) -> RecordCache<T> {
    let by_node = |record: &T| vec![record.node().unwrap_or(UNSET).to_owned()];
    let cache = Arc::new(MemoryCache::new().with_index(NODE_INDEX, by_node));
    let sync = {
        let (env, cache) = (env.clone(), cache.clone());
        async move {
            while list_and_watch(&cache, &*store).await.is_err() {
                env.sleep(RETRY_DELAY).await;
            }
        }
    };
    env.spawn(format!("cache of {}", T::PREFIX), sync).detach();
    cache
}

/// Replaces the cache's contents with a list, then applies changes until the watch ends.
async fn list_and_watch<T: Record>(
    cache: &RecordCache<T>,
    store: &dyn Store,
) -> luthier_store::Result<()> {
    let (revision, kvs) = store.list(T::PREFIX).await?;
    let records: Vec<T> = kvs.iter().map(decode).collect();
    let names: BTreeSet<_> = records.iter().map(|r| r.name().to_owned()).collect();
    cache.retain(&names);
    for record in records {
        cache.put(record.name().to_owned(), record);
    }
    cache.set_synced();
    cache.advance(revision.0);

    let request = WatchRequest::new(KeyRange::prefix(T::PREFIX)).with_after(revision);
    let mut watch = store.watch(request).await?;
    while let Some(changes) = watch.next().await {
        let changes = changes?;
        for event in changes.events {
            let record: T = decode(&event.kv);
            let name = record.name().to_owned();
            match event.kind {
                EventKind::Put => cache.put(name, record),
                EventKind::Delete => cache.remove(&name),
            }
        }
        cache.advance(changes.revision.0);
    }
    Ok(())
}

fn decode<T: Record>(kv: &KeyValue) -> T {
    let key = String::from_utf8_lossy(&kv.key);
    let name = key.strip_prefix(T::PREFIX).unwrap_or(&key);
    T::decode(name, &String::from_utf8_lossy(&kv.value), kv.modified)
}
