//! The writing end of an informer's cache, and the handling of objects that cannot be decoded.

use crate::{ObjectKey, key_of, omit::Omitted, repair, trim, version_of};
use futures::future::BoxFuture;
use kube::{
    Resource,
    core::{DynamicObject, ObjectMeta, TypeMeta},
};
use luthier_core::{Cache, MemoryCache};
use luthier_env::{Check, Env, Impact};
use serde::{Deserialize, de::DeserializeOwned};
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Relaxed, Release},
        },
    },
    time::Duration,
};

const CHECK_NAME: &str = "undecodable-object";

/// A type-erased cache. `put` returns the object's key and version.
pub(crate) trait Sink: Debug + Send + Sync {
    fn put(&self, json: &str, types: &TypeMeta) -> serde_json::Result<(ObjectKey, u64)>;
    fn object(&self, key: &ObjectKey) -> Option<Arc<dyn Cached>>;
    /// Returns the keys in `namespace`, or all if it is empty.
    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey>;
    fn remove(&self, key: &ObjectKey);
    /// Drops every object but `keys`, and marks the cache as synced.
    fn complete(&self, keys: &BTreeSet<ObjectKey>);
    fn set_synced(&self);
    fn is_synced(&self) -> bool;
    fn advance(&self, version: u64);
    fn rewind(&self, version: u64);
    /// Waits until the cache has advanced to `version`, or is rewound.
    fn reached(&self, version: u64) -> BoxFuture<'static, ()>;
}

/// An object of a [`Sink`].
pub(crate) trait Cached: Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
    /// Returns a clone, in the type of the cache.
    fn copy(&self) -> Box<dyn Any>;
}

impl<K: CachedResource> Cached for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }

    fn copy(&self) -> Box<dyn Any> {
        Box::new(self.clone())
    }
}

impl<K: CachedResource> Sink for MemoryCache<ObjectKey, K> {
    fn put(&self, json: &str, types: &TypeMeta) -> serde_json::Result<(ObjectKey, u64)> {
        let mut object: K = decode(json)?;
        let (key, version) = (key_of(&object), version_of(&object));

        // After a relist most objects are unchanged and must not trigger a reconcile. Comparing
        // versions is not enough, because a restored store reuses them.
        let is_same = |old: &K, new: &K| {
            if old.meta().uid != new.meta().uid {
                // A relist shows no deletion for an object whose name was used again.
                MemoryCache::remove(self, &key);
            }
            old.meta() == new.meta()
        };
        if let Some(dynamic) = (&mut object as &mut dyn Any).downcast_mut::<DynamicObject>()
            && dynamic.types.is_none()
        {
            // From here on the object is not what `json` decodes to.
            dynamic.types = Some(types.clone());
            self.put_unless(key.clone(), object, is_same);
        } else {
            self.put_decoded_unless(key.clone(), object, json.as_bytes(), is_same);
        }
        Ok((key, version))
    }

    fn object(&self, key: &ObjectKey) -> Option<Arc<dyn Cached>> {
        Some(self.get(key)?)
    }

    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey> {
        let objects = match namespace {
            "" => self.list(),
            _ => self.by_index("namespace", namespace),
        };
        objects.iter().map(|object| key_of(&**object)).collect()
    }

    fn remove(&self, key: &ObjectKey) {
        MemoryCache::remove(self, key);
    }

    fn complete(&self, keys: &BTreeSet<ObjectKey>) {
        self.retain(keys);
        self.set_synced();
    }

    fn set_synced(&self) {
        MemoryCache::set_synced(self);
    }

    fn is_synced(&self) -> bool {
        MemoryCache::is_synced(self)
    }

    fn advance(&self, version: u64) {
        MemoryCache::advance(self, version);
    }

    fn rewind(&self, version: u64) {
        MemoryCache::rewind(self, version);
    }

    fn reached(&self, version: u64) -> BoxFuture<'static, ()> {
        self.observed(version)
    }
}

/// Decodes an object as a cache holds it, from an event or from its packed form.
pub(crate) fn decode<K: CachedResource>(json: &str) -> serde_json::Result<K> {
    let mut object: K = serde_json::from_str(json)?;
    object.meta_mut().managed_fields = None;
    trim::shrink_object(&mut object);
    Ok(object)
}

/// Writes objects, given as JSON text, to a [`Sink`].
pub(crate) struct Writer {
    env: Env,
    name: String,
    types: TypeMeta,
    omitted: Arc<Omitted>,
    sink: Arc<dyn Sink>,
    /// The newest version in the cache.
    pub(crate) version: Arc<AtomicU64>,
    /// The newest version that the server has lost, until it passes that version again; otherwise
    /// 0.
    lost_version: Arc<AtomicU64>,
    undecodable: BTreeMap<ObjectKey, Check>,
    /// The health check for objects whose name cannot be decoded.
    nameless: Check,
}

/// An object of which only the identity is decoded.
#[derive(Deserialize)]
struct Identified {
    metadata: Identity,
}

impl Identified {
    /// Returns the key, the version and the UID.
    fn into_parts(self) -> (ObjectKey, u64, Option<String>) {
        let Self { metadata } = self;
        let key = ObjectKey::new(metadata.namespace.unwrap_or_default(), metadata.name);
        let version = metadata.resource_version.parse().unwrap_or(0);
        (key, version, metadata.uid)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Identity {
    namespace: Option<String>,
    name: String,
    uid: Option<String>,
    resource_version: String,
}

impl Writer {
    pub(crate) fn new(
        env: &Env,
        name: &str,
        types: TypeMeta,
        omitted: Arc<Omitted>,
        sink: Arc<dyn Sink>,
        lost: Arc<AtomicU64>,
    ) -> Self {
        Self {
            env: env.clone(),
            name: name.to_owned(),
            types,
            omitted,
            sink,
            version: Arc::default(),
            lost_version: lost,
            undecodable: BTreeMap::new(),
            nameless: env
                .check(CHECK_NAME, name, Impact::Advisory)
                .with_grace(Duration::ZERO),
        }
    }

    /// Stores an object that needs no repair, and returns its key and version. Does nothing if
    /// `json` is anything else.
    pub(crate) fn try_put(&mut self, json: &str) -> Option<(ObjectKey, u64)> {
        let (key, version) = self.sink.put(&self.omitted.cut(json)?, &self.types).ok()?;
        self.undecodable.remove(&key);
        Some((key, version))
    }

    /// Stores an object, and returns its key and version. If it cannot be decoded, the cache keeps
    /// its previous version, because a loop would treat a missing object as deleted.
    pub(crate) fn put(&mut self, json: &str) -> Option<(ObjectKey, u64)> {
        let put = |json: &str| self.sink.put(json, &self.types);
        let kept = self.omitted.cut(json);
        let json = kept.as_deref().unwrap_or(json);
        let stored = put(json).or_else(|_| {
            let repaired = repair::text(json);
            put(&repaired).or_else(|_| put(&repair::transition_times(&repaired)?))
        });
        let error = match stored {
            Ok((key, version)) => {
                self.undecodable.remove(&key);
                return Some((key, version));
            }
            Err(error) => error,
        };
        let (key, version, uid) = self.identify(json)?;
        let cached = self.sink.object(&key);
        if cached.is_some_and(|cached| cached.metadata().uid != uid) {
            self.sink.remove(&key); // the cached object was deleted and its name reused
        }
        let check = self.undecodable.entry(key.clone()).or_insert_with(|| {
            let subject = format!("{key} of {}", self.name);
            let check = self.env.check(CHECK_NAME, subject, Impact::Advisory);
            check.with_grace(Duration::ZERO)
        });
        check.failed(format_args!("skipped, cannot decode it: {error}"));
        Some((key, version))
    }

    /// Removes an object whose name needs no repair, and returns its key and version. Does nothing
    /// if `json` is anything else.
    pub(crate) fn try_remove(&mut self, json: &str) -> Option<(ObjectKey, u64)> {
        let object: Identified = serde_json::from_str(&self.omitted.cut(json)?).ok()?;
        let (key, version, _) = object.into_parts();
        self.forget(&key);
        Some((key, version))
    }

    /// Removes an object, and returns its key and version.
    pub(crate) fn remove(&mut self, json: &str) -> Option<(ObjectKey, u64)> {
        let (key, version, _) = self.identify(json)?;
        self.forget(&key);
        Some((key, version))
    }

    fn forget(&mut self, key: &ObjectKey) {
        self.sink.remove(key);
        self.undecodable.remove(key);
    }

    /// Completes a full read that found `keys` at `version`. A version of 0 is unknown.
    pub(crate) fn complete(&mut self, keys: &BTreeSet<ObjectKey>, version: u64) {
        self.sink.complete(keys);
        self.undecodable.retain(|key, _| keys.contains(key));
        let before = self.version.load(Relaxed);
        if 0 < version && version < before {
            let watch = &self.name;
            tracing::warn!(
                watch,
                "the server went back from version {before} to {version}"
            );
            self.lost_version.fetch_max(before, Relaxed);
            self.version.store(version, Release);
            self.sink.rewind(version);
        }
        self.advance(version);
    }

    pub(crate) fn advance(&mut self, version: u64) {
        let newest = self.version.load(Relaxed).max(version);
        self.version.store(newest, Release);
        if version > self.lost_version.load(Relaxed) {
            self.lost_version.store(0, Relaxed);
        }
        self.sink.advance(version);
    }

    /// Returns an object's key, version and UID without decoding the rest of it.
    fn identify(&self, json: &str) -> Option<(ObjectKey, u64, Option<String>)> {
        let object = serde_json::from_str::<Identified>(json);
        match object.or_else(|_| serde_json::from_str(&repair::text(json))) {
            Ok(object) => Some(object.into_parts()),
            Err(error) => {
                let cause = format!("skipped an object, cannot decode its name: {error}");
                self.nameless.failed(cause);
                None
            }
        }
    }
}

/// The bounds that a resource type must meet to be cached by an informer.
pub trait CachedResource:
    Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static
{
}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static> CachedResource for K {}
