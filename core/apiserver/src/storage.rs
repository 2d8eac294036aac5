//! Objects in the store: their keys and encryption, the watch cache, reads and commits.
//!
//! Nothing here authorizes, admits or validates. Layers above follow changes as an [`Observer`], or
//! compute what they need from a [`View`] and keep it in a [`Derived`].

pub(crate) mod cache;
mod commit;
pub mod encryption;
mod keys;
mod metrics;
mod observer;
mod space;
pub mod timelines;

pub use cache::{Cache, Change, Collection, Lagged, Object, Scope, View, Watcher, encode};
pub(crate) use cache::{Encoded, fill_required_times};
pub use commit::Claims;
pub(crate) use commit::{Commit, Committed, Reservation};
pub use keys::{key_of, resource_of, store_key};
pub(crate) use metrics::BOUNDS_SECONDS;
pub(crate) use observer::{Derived, Observer};

use bytes::Bytes;
use encryption::Encryptor;
use luthier_env::{Check, Env, Impact, MonotonicTime, lock};
use luthier_object::status::{Cause, Result, Status};
use luthier_store::{ErrorKind, KeyRange, KeyValue, RangeRequest, Revision, Store, StoreExt};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time that a read waits for the cache to catch up with the store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// The resource that is encrypted at rest.
const ENCRYPTED: &str = "/secrets";

/// A store of objects, with its cache. A `resource` is `GROUP/PLURAL`, and a `key` is
/// `NAMESPACE/NAME` or `NAME`.
pub(crate) struct Storage {
    env: Env,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) metrics: metrics::Metrics,
    pub(crate) encryptor: Option<Encryptor>,
    pub(crate) timelines: Derived<timelines::Record>,
    observers: Vec<Arc<dyn Observer>>,
    in_flight: commit::InFlight,
    /// For each time to live, the lease of new objects.
    leases: Mutex<BTreeMap<Duration, commit::SharedLease>>,
    /// Fails from a write that the store has no space for until one that it accepts.
    space: space::Space,
    /// Fails while writes are acknowledged before the cache has them.
    cache_lag: Check,
    /// The start of the latest call of [`fresh`](Self::fresh) that has succeeded.
    fresh_at: Mutex<Option<MonotonicTime>>,
}

impl Storage {
    /// Creates a storage whose cache is empty until [`follow`](Self::follow) runs.
    pub(crate) fn new(
        env: Env,
        store: Arc<dyn Store>,
        encryptor: Option<Encryptor>,
        observers: Vec<Arc<dyn Observer>>,
    ) -> Arc<Self> {
        let cache_lag = env.check("cache-lag", "the cache of the store", Impact::Advisory);
        Arc::new(Self {
            space: space::Space::new(&env),
            cache_lag: cache_lag.with_grace(Duration::ZERO),
            cache: Arc::default(),
            metrics: Default::default(),
            timelines: Derived::default(),
            in_flight: Default::default(),
            leases: Mutex::default(),
            fresh_at: Mutex::default(),
            env,
            store,
            encryptor,
            observers,
        })
    }

    /// Returns the cached view, which includes every write that this server has acknowledged.
    pub(crate) fn view(&self) -> View {
        self.cache.view()
    }

    /// Returns a view that is at least as new as the store was at the time of the call.
    ///
    /// # Errors
    /// 504 if the cache does not catch up within 3 s.
    pub(crate) async fn fresh(&self) -> Result<View> {
        let start = self.env.now();
        let request = RangeRequest::new(KeyRange::one("/registry")).with_keys_only();
        let newest = self.measured("getCurrentResourceVersion", "", self.store.range(request));
        let newest = newest.await.map_err(store_failed)?;
        let view = self.reached(newest.revision.0).await?;

        *lock(&self.fresh_at) = Some(start);
        Ok(view)
    }

    /// Returns whether the cache is known to have every write that is older than `age`.
    pub(crate) fn was_fresh_within(&self, age: Duration) -> bool {
        let fresh_at = *lock(&self.fresh_at);
        fresh_at.is_some_and(|at| self.env.now() < at + age)
    }

    pub(crate) fn skipped_revisions(&self) -> luthier_store::SkippedRevisions {
        self.store.skipped_revisions()
    }

    /// Returns whether `revision` can only be one of a state that the store has lost.
    pub(crate) fn has_skipped(&self, revision: u64) -> bool {
        let revision = luthier_store::Revision(revision);
        self.skipped_revisions().contains(revision)
    }

    /// Returns a view at `revision` or later.
    ///
    /// # Errors
    /// 504 if that revision is not reached within 3 s.
    pub(crate) async fn reached(&self, revision: u64) -> Result<View> {
        let view = self.cache.view();
        if view.revision() >= revision {
            return Ok(view);
        }
        // Every write waits here. With the view held, the cache could not reuse it as its spare
        // one, and would copy the nodes of its maps for each change.
        drop(view);

        let waited = self
            .env
            .timeout(CATCH_UP_TIMEOUT, self.cache.reached(revision))
            .await;
        waited.map_err(|_| {
            let current = self.cache.view().revision();
            let message =
                format!("Timeout: Too large resource version: {revision}, current: {current}");
            Status::new(504, "Timeout", message)
                .with_cause(Cause::new(
                    "ResourceVersionTooLarge",
                    "Too large resource version",
                    "",
                ))
                .with_retry_after(1)
        })
    }

    /// Reads the newest version of an object, whichever server wrote it. The read is linearizable.
    pub(crate) async fn read(&self, resource: &str, key: &str) -> Result<Option<Arc<Object>>> {
        let found = self
            .measured("get", resource, self.store.get(store_key(resource, key)))
            .await;
        let found = found.map_err(store_failed)?;
        found.map(|kv| self.object(resource, key, &kv)).transpose()
    }

    /// Reads objects as they were at `revision`, from the key `start` on, and counts those that
    /// follow them. A `limit` of 0 is none. Returns `None` if the revision is compacted.
    pub(crate) async fn read_past(
        &self,
        resource: &str,
        namespace: &str,
        start: &str,
        revision: u64,
        limit: usize,
    ) -> Result<Option<(Vec<Arc<Object>>, usize)>> {
        let mut keys = KeyRange::prefix(store_key(resource, &key_of(namespace, "")));
        if let KeyRange::Between(first, _) = &mut keys {
            *first = Bytes::from(store_key(resource, start)).max(first.clone());
        }
        let range = RangeRequest::new(keys)
            .with_revision(Revision(revision))
            .with_limit(limit)
            .with_total();
        let found = match self
            .measured("list", resource, self.store.range(range))
            .await
        {
            Err(error) if matches!(error.kind(), ErrorKind::Compacted { .. }) => return Ok(None),
            found => found.map_err(store_failed)?,
        };
        let root = store_key(resource, "").len();
        let decode =
            |kv: &KeyValue| self.object(resource, &String::from_utf8_lossy(&kv.key[root..]), kv);
        let objects = found.kvs.iter().map(decode).collect::<Result<Vec<_>>>()?;
        let following = (found.count as usize).saturating_sub(objects.len());
        Ok(Some((objects, following)))
    }

    /// Decodes a stored value, unless the cache has done so.
    fn object(&self, resource: &str, key: &str, kv: &KeyValue) -> Result<Arc<Object>> {
        let text = self
            .unseal(resource, &kv.key, &kv.value)
            .map_err(Status::internal)?;
        // The texts are compared because a store that was restored reuses revisions.
        if let Some(cached) = self.view().collection(resource).get_key(key)
            && cached.revision() == kv.modified.0
            && is_same(cached.stored(), &text)
        {
            return Ok(cached.clone());
        }
        Object::new(resource, key, text, kv.modified.0)
            .map(Arc::new)
            .map_err(Status::internal)
    }

    /// Returns the value to store under the store key `key`.
    pub(crate) fn seal(&self, resource: &str, key: &[u8], text: Bytes) -> Bytes {
        match &self.encryptor {
            Some(encryptor) if resource == ENCRYPTED => encryptor.seal(key, &text),
            _ => text,
        }
    }

    /// Returns the plaintext of a stored value. Fails if it was encrypted with another key, or was
    /// modified.
    pub(crate) fn unseal(
        &self,
        resource: &str,
        key: &[u8],
        value: &Bytes,
    ) -> std::result::Result<Bytes, String> {
        match &self.encryptor {
            _ if resource != ENCRYPTED => Ok(value.clone()),
            Some(encryptor) => encryptor.unseal(key, value),
            None if value.starts_with(b"{") => Ok(value.clone()),
            None => Err("it is sealed, and this server was given no key".into()),
        }
    }
}

/// Converts a store error to the Status that the client receives.
pub fn store_failed(error: luthier_store::Error) -> Status {
    use luthier_store::ErrorKind::{Indeterminate, NoSpace, TooLarge, Unavailable};
    match error.kind() {
        NoSpace => space::status(&error),
        Unavailable => Status::new(503, "ServiceUnavailable", error.to_string()),
        Indeterminate => Status::new(504, "Timeout", error.to_string()),
        TooLarge => Status::new(
            413,
            "RequestEntityTooLarge",
            format!("Request entity too large: {error}"),
        ),
        _ => Status::internal(error),
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Storage")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// Compares two texts, which are usually the same memory.
fn is_same(a: &[u8], b: &[u8]) -> bool {
    std::ptr::eq(a, b) || a == b
}
