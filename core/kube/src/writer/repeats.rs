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
    sync::Mutex,
};

/// For each apply of one reconcile, the hash of its body and of the object's state after it.
/// They are sorted.
pub(crate) type Fingerprints = Box<[u64]>;

/// The applies of a reconcile, and those of the one before it.
pub(crate) struct Repeats {
    previous: Fingerprints,
    current: Mutex<BTreeSet<u64>>,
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
    location: &'a Location,
    body: DefaultHasher,
}

impl Repeats {
    pub(crate) fn new(
        previous: Fingerprints,
        version: u64,
        encode: impl Fn() -> serde_json::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            previous,
            current: Mutex::default(),
            version,
            encode: Box::new(encode),
        }
    }

    pub(super) fn current(&self) -> Fingerprints {
        lock(&self.current).iter().copied().collect()
    }
}

impl Writer {
    /// Returns `None` unless this writer's controller skips repeated applies.
    pub(super) fn repeatable<'a>(
        &'a self,
        target: &'a Target<'_>,
        part: Part,
        body: &Value,
    ) -> Option<Apply<'a>> {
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
        let mut copies = caches.agreeing_copies(self.location).into_iter();
        let cached = copies.find_map(|it| it.copy().downcast::<K>().ok())?;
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
        let is_cached = !caches.agreeing_copies(self.location).is_empty();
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
        let is_written = writes.has_written(self.location);
        if is_written || self.repeats.previous.binary_search(&fingerprint).is_err() {
            return false;
        }
        writes.want(self.location);
        lock(&self.repeats.current).insert(fingerprint);
        true
    }

    fn fingerprint(&self, uid: &Option<String>, version: &Option<String>) -> u64 {
        let mut hasher = self.body.clone();
        (uid, version).hash(&mut hasher);
        hasher.finish()
    }
}
