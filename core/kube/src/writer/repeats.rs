//! The applies that a controller may skip, because they could change nothing.
//!
//! An apply is idempotent. So if an object is still in the version that an apply returned, the
//! same apply would return it again.

use super::{Reconcile, Writer, ownership::Ownership};
use crate::{location::Location, requests::Stored, target::Target};
use kube::{Resource, core::ObjectMeta};
use luthier_env::lock;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
};

/// For each apply of one reconcile, the hash of its body and of the object's state after it.
pub(crate) type Fingerprints = Mutex<BTreeSet<u64>>;

/// The applies of a reconcile, and those of the one before it.
pub(crate) struct Repeats {
    previous: BTreeSet<u64>,
    current: Arc<Fingerprints>,
    /// The version and the JSON of the reconciled object.
    version: u64,
    encode: Box<dyn Fn() -> serde_json::Result<Vec<u8>> + Send + Sync>,
}

#[derive(Hash)]
pub(super) enum Part {
    Object,
    Status,
}

/// An apply that is about to be sent.
pub(super) struct Apply<'a> {
    reconcile: &'a Reconcile,
    repeats: &'a Repeats,
    location: Location,
    body: DefaultHasher,
}

impl Repeats {
    /// Takes the previous reconcile's applies from `record`, which then collects the new ones.
    pub(crate) fn new(
        record: &Arc<Fingerprints>,
        version: u64,
        encode: impl Fn() -> serde_json::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            previous: std::mem::take(&mut *lock(record)),
            current: record.clone(),
            version,
            encode: Box::new(encode),
        }
    }
}

impl Writer {
    /// Returns `None` unless this writer's controller skips repeated applies.
    pub(super) fn repeatable(
        &self,
        target: &Target<'_>,
        part: Part,
        body: &Value,
    ) -> Option<Apply<'_>> {
        let reconcile = self.reconcile.as_deref()?;
        let repeats = reconcile.repeats.as_ref()?;
        let mut hasher = DefaultHasher::new();
        (part, body).hash(&mut hasher);
        Some(Apply {
            reconcile,
            repeats,
            location: target.location(),
            body: hasher,
        })
    }
}

impl Apply<'_> {
    /// Returns the cached object if the apply would not change it.
    pub(super) fn skip<K: Resource + 'static>(&self, caches: &Ownership) -> Option<K> {
        let caches = caches.agreeing_caches(&self.location).into_iter();
        let mut copies = caches.filter_map(|watch| watch.sink.copy(&self.location.key));
        let cached = copies.find_map(|copy| copy.downcast::<K>().ok())?;
        self.try_skip(cached.meta()).then_some(*cached)
    }

    /// Returns the reconciled object if `seen` is from it, and the apply would not change it.
    pub(super) fn skip_status<K: DeserializeOwned>(
        &self,
        seen: &ObjectMeta,
        caches: &Ownership,
    ) -> Option<K> {
        let version = seen.resource_version.as_ref()?.parse();
        let is_reconciled = seen.uid == self.reconcile.uid && version == Ok(self.repeats.version);
        let is_cached = !caches.agreeing_caches(&self.location).is_empty();
        if !is_reconciled || !is_cached || !self.try_skip(seen) {
            return None;
        }
        // If `K` does not fit the cached type, the request is sent after all.
        serde_json::from_slice(&(self.repeats.encode)().ok()?).ok()
    }

    /// Lets the next reconcile skip this apply while the object is as `stored`.
    pub(super) fn remember(&self, stored: &Stored) {
        let fingerprint = self.fingerprint(&stored.uid, &stored.resource_version);
        lock(&self.repeats.current).insert(fingerprint);
    }

    fn try_skip(&self, cached: &ObjectMeta) -> bool {
        let writes = &self.reconcile.writes;
        let fingerprint = self.fingerprint(&cached.uid, &cached.resource_version);
        // The cache may lack a write that this reconcile has made.
        let mut collection = self.location.clone();
        collection.key.name.clear();
        let is_written =
            writes.version_of(&self.location).is_some() || writes.version_of(&collection).is_some();
        if is_written || !self.repeats.previous.contains(&fingerprint) {
            return false;
        }
        writes.want(&self.location);
        lock(&self.repeats.current).insert(fingerprint);
        true
    }

    fn fingerprint(&self, uid: &Option<String>, version: &Option<String>) -> u64 {
        let mut hasher = self.body.clone();
        (uid, version).hash(&mut hasher);
        hasher.finish()
    }
}
