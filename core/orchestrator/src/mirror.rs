//! A typed cache of a key prefix, and its writes.

mod reflector;
#[cfg(test)]
mod tests;

use super::{
    FencedStore, encode, encode_text, json,
    panics::{Panicked, guarded},
};
use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use luthier_core::{Cache, Delta, Leadership, MemoryCache};
use luthier_env::{CancelOnDrop, Env};
use luthier_merge::Edit;
use luthier_store::{
    Compare, Delete, Error, ErrorKind, KeyValue, Put, Result, Revision, Store, Txn,
};
use reflector::{Reflector, Relists};
use serde::{Serialize, de::DeserializeOwned};
use std::{fmt, ops::Deref, sync::Arc, time::Duration};

/// The longest time for which a successful write waits to appear in the mirror.
const READ_OWN_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// One version of a key in a [`Mirror`]. It dereferences to its value.
#[derive(Clone, Debug)]
pub struct Record<T> {
    pub(super) name: String,
    pub(super) value: T,
    pub(super) kv: KeyValue,
}

impl<T> Record<T> {
    /// Returns the key without the mirror's prefix.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the decoded value.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// Returns the revision at which this version was written.
    pub fn revision(&self) -> Revision {
        self.kv.modified
    }

    /// Returns the condition that this version is still current, for a transaction over several
    /// keys.
    pub fn unchanged(&self) -> Compare {
        Compare::modified(self.kv.key.clone(), self.kv.modified)
    }

    /// Returns the operation that writes `json` and keeps the key's lease.
    fn put(&self, json: String) -> Put {
        Put::new(self.kv.key.clone(), json).with_lease(self.kv.lease)
    }
}

impl<T> Deref for Record<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// A cache of the JSON values under one key prefix of a [`Store`], with compare-and-swap writes.
///
/// It is a [`Cache`] of [`Record`]s by name, so it can be a source of a control loop:
/// `sources.watch(&jobs, |job| vec![job.name().to_owned()])`. Clones share one cache and one watch,
/// which runs until the last clone and the last subscription are dropped.
///
/// ```
/// use luthier_env::Env;
/// use luthier_orchestrator::Mirror;
/// use luthier_store::MemoryStore;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = Env::simulated(1);
/// let counters = Mirror::<u32>::start(&env, MemoryStore::new(&env), "counters/");
/// counters.create("visits", &1).await?;
/// let seen = counters.get("visits").unwrap();
/// assert!(counters.update(&seen, &2).await?.is_some());
/// assert!(counters.update(&seen, &3).await?.is_none()); // `seen` is stale
/// assert_eq!(counters.get("visits").unwrap().value(), &2);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
///
/// # Guarantees
/// - After a compaction or a failed watch, the mirror lists the prefix again and delivers the
///   differences. It follows a store that was restored to an earlier revision.
/// - While the store is unreachable, the mirror keeps its last state and fails the health check
///   `mirror`. A silent watch is probed every 10 s.
/// - A value that does not decode affects only its key, which fails the health check
///   `undecodable-object`. The key keeps its last decodable version, if any, so that it is not
///   mistaken for deleted.
/// - A successful write returns once the mirror shows it, or after 10 s if the watch is failing.
///
/// # Errors
/// A write returns the store's errors. After
/// [`Indeterminate`](ErrorKind::Indeterminate) it is safe to repeat: it reports a
/// conflict if the first attempt was applied.
pub struct Mirror<T> {
    pub(super) store: Arc<dyn Store>,
    shared: Arc<Shared<T>>,
}

struct Shared<T> {
    env: Env,
    prefix: String,
    cache: Arc<MemoryCache<String, Record<T>>>,
    relists: Arc<Relists>,
    /// It lets a write decode without a bound on `T`.
    decode: fn(&[u8]) -> std::result::Result<T, DecodeError>,
    updater: json::Updater,
    stop: CancelOnDrop,
}

/// The builder of a [`Mirror`] with indexes.
#[must_use]
pub struct MirrorBuilder<T> {
    env: Env,
    store: Arc<dyn Store>,
    prefix: String,
    cache: MemoryCache<String, Record<T>>,
    indexes: Vec<&'static str>,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Mirror<T> {
    /// Starts to mirror the keys that begin with `prefix`, in a task of `env`. The mirror is empty
    /// until it is [`ready`](Self::ready).
    pub fn start(env: &Env, store: impl Store, prefix: impl Into<String>) -> Self {
        Self::builder(env, store, prefix).start()
    }

    /// Returns a builder for a mirror with indexes.
    pub fn builder(env: &Env, store: impl Store, prefix: impl Into<String>) -> MirrorBuilder<T> {
        MirrorBuilder {
            env: env.clone(),
            store: Arc::new(store),
            prefix: prefix.into(),
            cache: MemoryCache::new(),
            indexes: vec![],
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> MirrorBuilder<T> {
    /// Adds an index for [`Cache::by_index`] and [`Cache::subscribe_index`]. `values` returns the
    /// index values of a record.
    ///
    /// # Panics
    /// Panics if an index called `name` was added before.
    pub fn with_index(
        mut self,
        name: &'static str,
        values: impl Fn(&Record<T>) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        assert!(
            !self.indexes.contains(&name),
            "the mirror already has an index {name:?}"
        );
        self.indexes.push(name);
        self.cache = self.cache.with_index(name, values);
        self
    }

    /// Starts the mirror.
    pub fn start(self) -> Mirror<T> {
        let shared = Shared {
            env: self.env,
            prefix: self.prefix,
            cache: Arc::new(self.cache),
            relists: Arc::default(),
            decode,
            updater: json::Updater::default(),
            stop: CancelOnDrop::default(),
        };
        let reflector = Reflector::new(
            shared.env.clone(),
            self.store.clone(),
            shared.prefix.clone(),
            shared.cache.clone(),
            shared.relists.clone(),
        );
        let name = format!("mirror of {}", shared.prefix);
        shared
            .env
            .spawn(name, reflector.run(shared.stop.0.clone()))
            .detach();
        Mirror {
            store: self.store,
            shared: Arc::new(shared),
        }
    }
}

impl<T: Send + Sync + 'static> Mirror<T> {
    /// Returns the record called `name`, if any.
    pub fn get(&self, name: &str) -> Option<Arc<Record<T>>> {
        self.shared.cache.get(&name.to_owned())
    }

    /// Returns all records, sorted by name.
    pub fn list(&self) -> Vec<Arc<Record<T>>> {
        self.shared.cache.list()
    }

    /// Waits until the first list is complete.
    pub async fn ready(&self) {
        self.shared.cache.ready().await;
    }

    /// Lists the prefix again, and waits until the mirror shows every write that was complete at
    /// this call. A new leader uses it to see all writes of the previous one.
    pub async fn refresh(&self) {
        self.shared.relists.request().await;
    }

    /// Waits until `condition` holds for the records, which it receives sorted by name.
    pub async fn until(&self, mut condition: impl FnMut(&[Arc<Record<T>>]) -> bool) {
        self.ready().await;
        let mut changes = self.subscribe().ready_chunks(1024);
        while changes.next().await.is_some() && !condition(&self.list()) {}
    }

    /// Returns a handle to the same cache whose writes pass through a [`FencedStore`] for `term`.
    #[must_use]
    pub fn fenced(&self, term: &Leadership) -> Self {
        Self {
            store: Arc::new(FencedStore::new(self.store.clone(), term)),
            shared: self.shared.clone(),
        }
    }

    /// Deletes the key if `seen` is its current version. Returns the new revision, or `None` on a
    /// conflict.
    pub async fn delete(&self, seen: &Record<T>) -> Result<Option<Revision>> {
        let delete = Delete::new(luthier_store::KeyRange::one(seen.kv.key.clone()));
        self.write(Txn::new().when(seen.unchanged()).then(delete))
            .await
    }

    /// Subscribes to an index for a loop that may pass over most of its records, and would keep its
    /// thread meanwhile.
    #[cfg(feature = "fleet")]
    pub(super) fn subscribe_in_turns(
        &self,
        index: &'static str,
        value: &str,
    ) -> BoxStream<'static, Delta<Record<T>>> {
        let deltas =
            self.subscribe_index(index, value)
                .enumerate()
                .then(|(count, delta)| async move {
                    if (count + 1) % reflector::STEPS_PER_TURN == 0 {
                        tokio::task::yield_now().await;
                    }
                    delta
                });
        deltas.boxed()
    }

    /// Returns the store's key for `name`.
    pub(super) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.shared.prefix)
    }

    /// Waits for a write at `revision` to appear. Returns `false` if that takes too long.
    pub(super) async fn shows(&self, revision: Revision) -> bool {
        let shown = self.shared.cache.observed(revision.0);
        self.shared
            .env
            .timeout(READ_OWN_WRITE_TIMEOUT, shown)
            .await
            .is_ok()
    }

    async fn write(&self, txn: Txn) -> Result<Option<Revision>> {
        let response = self.store.txn(txn).await?;
        if response.succeeded {
            self.shows(response.revision).await;
        }
        Ok(response.succeeded.then_some(response.revision))
    }

    /// Keeps the watch running for as long as `deltas` exists.
    fn watching<D: 'static>(&self, deltas: BoxStream<'static, D>) -> BoxStream<'static, D> {
        let shared = self.shared.clone();
        deltas
            .inspect(move |_| {
                let _held = &shared;
            })
            .boxed()
    }
}

impl<T: Serialize + Send + Sync + 'static> Mirror<T> {
    /// Creates the record `name`. Returns the new revision, or `None` if the key exists.
    pub async fn create(&self, name: &str, value: &T) -> Result<Option<Revision>> {
        self.write(self.creation(name, value)?).await
    }

    /// [Creates](Self::create) the record only if `condition` holds too, as for a rule that spans
    /// several records.
    pub async fn create_if(
        &self,
        name: &str,
        value: &T,
        condition: Compare,
    ) -> Result<Option<Revision>> {
        self.write(self.creation(name, value)?.when(condition))
            .await
    }

    /// Writes `value` if `seen` is the key's current version. The key keeps its lease.
    ///
    /// Returns the new revision, or `None` on a conflict. A loop that watches the mirror can ignore
    /// a conflict, because the other write causes another reconcile.
    ///
    /// # Guarantees
    /// A stored field that `T` does not read stays at its address, until the update removes the
    /// field or list item that holds it. An older program therefore does not erase the fields of a
    /// newer one. An address is a path of field names, in which a list item is known by its unique
    /// `uid`, `id`, `name` or `key`, or else by its whole known value, to which fields may be added.
    ///
    /// # Caveats
    /// A struct that is replaced looks like one that is edited, so it keeps the unknown fields of
    /// its address. A type that carries them in a `#[serde(flatten)]` map has no such limit.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid), and nothing is written, if the update removes unknown
    /// fields whose holder may have been edited or moved instead, if they would alter `value`, or
    /// if finding them exceeds a [bound](luthier_merge#bounds). Add such a map to the type, or drop
    /// them with [`replace`](Self::replace).
    pub async fn update(&self, seen: &Record<T>, value: &T) -> Result<Option<Revision>> {
        let put = self.updating(seen, value)?;
        self.write(Txn::new().when(seen.unchanged()).then(put))
            .await
    }

    /// [Updates](Self::update) the record only if `condition` holds too.
    pub async fn update_if(
        &self,
        seen: &Record<T>,
        value: &T,
        condition: Compare,
    ) -> Result<Option<Revision>> {
        let put = self.updating(seen, value)?;
        let txn = Txn::new().when(seen.unchanged()).when(condition);
        self.write(txn.then(put)).await
    }

    /// Like [`update`](Self::update), but stores exactly `value`, and so drops all stored fields
    /// that `T` does not write.
    pub async fn replace(&self, seen: &Record<T>, value: &T) -> Result<Option<Revision>> {
        let put = seen.put(encode_text(&seen.name, value)?);
        self.write(Txn::new().when(seen.unchanged()).then(put))
            .await
    }

    /// [Replaces](Self::replace) the record only if `condition` holds too.
    pub async fn replace_if(
        &self,
        seen: &Record<T>,
        value: &T,
        condition: Compare,
    ) -> Result<Option<Revision>> {
        let put = seen.put(encode_text(&seen.name, value)?);
        let txn = Txn::new().when(seen.unchanged()).when(condition);
        self.write(txn.then(put)).await
    }

    fn creation(&self, name: &str, value: &T) -> Result<Txn> {
        let key = self.key(name);
        let put = Put::new(key.clone(), encode(&key, value)?);
        Ok(Txn::new().when(Compare::version(key, 0)).then(put))
    }

    /// Returns the operation that writes the value, and keeps the lease and unknown fields.
    pub(super) fn updating(&self, seen: &Record<T>, value: &T) -> Result<Put> {
        let mut text = encode_text(&seen.name, value)?;
        if !json::encodes_to(&seen.value, &seen.kv.value) {
            text = self.with_unknown_fields(seen, &text)?;
        }
        Ok(seen.put(text))
    }

    fn with_unknown_fields(&self, seen: &Record<T>, after: &str) -> Result<String> {
        // A value may decode and not encode, as with a variant that is skipped.
        let known = |value: &T| serde_json::to_string(value).unwrap_or_else(|_| "{}".to_owned());
        let reencode = |text: &str| Some(known(&(self.shared.decode)(text.as_bytes()).ok()?));
        let stored = String::from_utf8_lossy(&seen.kv.value);
        let edit = Edit::new(&stored, &known(&seen.value), after, &reencode);

        let key = self.key(&seen.name);
        self.shared.updater.update(&key, edit).map_err(|cause| {
            let error = Error::new(ErrorKind::Invalid, "update");
            error.with_subject(key).with_source(cause)
        })
    }
}

/// The reason why a stored value is not in the mirror.
#[derive(Debug)]
enum DecodeError {
    Json(serde_json::Error),
    Panicked(Panicked),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Json(cause) => cause.fmt(f),
            Self::Panicked(panic) => panic.fmt(f),
        }
    }
}

impl std::error::Error for DecodeError {}

fn decode<T: DeserializeOwned>(json: &[u8]) -> std::result::Result<T, DecodeError> {
    let decoded = guarded("decoding", || serde_json::from_slice(json));
    decoded
        .map_err(DecodeError::Panicked)?
        .map_err(DecodeError::Json)
}

impl<T: Send + Sync + 'static> Cache<String, Record<T>> for Mirror<T> {
    fn get(&self, name: &String) -> Option<Arc<Record<T>>> {
        self.shared.cache.get(name)
    }

    fn list(&self) -> Vec<Arc<Record<T>>> {
        self.shared.cache.list()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<Record<T>>> {
        self.shared.cache.by_index(index, value)
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.shared.cache.count(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<Record<T>>> {
        self.watching(self.shared.cache.subscribe())
    }

    fn subscribe_index(
        &self,
        index: &'static str,
        value: &str,
    ) -> BoxStream<'static, Delta<Record<T>>> {
        self.watching(self.shared.cache.subscribe_index(index, value))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    /// Waits for a store revision in which a key of the prefix was written.
    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        let shared = self.shared.clone();
        Box::pin(async move { shared.cache.observed(version).await })
    }
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            shared: self.shared.clone(),
        }
    }
}

impl<T> fmt::Debug for Mirror<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Mirror({:?}, {:?})",
            self.shared.prefix, self.shared.cache
        )
    }
}

impl<T> fmt::Debug for MirrorBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "MirrorBuilder({:?}, indexes {:?})",
            self.prefix, self.indexes
        )
    }
}
