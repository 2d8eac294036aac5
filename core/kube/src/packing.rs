//! The packing of an informer's idle objects as JSON.

use crate::selectors::{LABEL_INDEX, SELECTOR_INDEX};
use crate::{
    ObjectKey, TrimmedPod,
    sink::{self, CachedResource},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{Cache, MemoryCache, Packing};
use luthier_env::Env;
use serde::Serialize;
use std::any::TypeId;

/// The built-in indexes that a cache which packs builds while it is empty, because a later first use
/// would decode all objects under its lock.
const EAGER_INDEXES: [&str; 6] = [
    "namespace",
    "owner",
    "orphan",
    "node",
    "luthier/claim",
    SELECTOR_INDEX,
];

/// The packing of the caches of `K`. Its users need not know that `K` can be serialized.
pub(crate) struct JsonPacking<K> {
    packing: Packing,
    enable: fn(MemoryCache<ObjectKey, K>, &Env, Packing) -> MemoryCache<ObjectKey, K>,
}

impl<K: CachedResource> JsonPacking<K> {
    pub(crate) fn new(packing: Packing) -> Self
    where
        K: Serialize + PartialEq,
    {
        Self {
            packing,
            enable: |cache, env, packing| cache.with_packing(env, packing, encode, decode),
        }
    }

    pub(crate) fn apply(
        &self,
        env: &Env,
        cache: MemoryCache<ObjectKey, K>,
    ) -> MemoryCache<ObjectKey, K> {
        // The index of labels is large, and selectors seldom choose anything but pods.
        let pod_types = [TypeId::of::<Pod>(), TypeId::of::<TrimmedPod>()];
        let labels = pod_types
            .contains(&TypeId::of::<K>())
            .then_some(LABEL_INDEX);
        for index in EAGER_INDEXES.into_iter().chain(labels) {
            if cache.has_index(index) {
                cache.count(index, ""); // its first use
            }
        }
        (self.enable)(cache, env, self.packing)
    }
}

fn encode<K: Serialize>(object: &K) -> Option<Vec<u8>> {
    serde_json::to_vec(object).ok()
}

fn decode<K: CachedResource>(json: &[u8]) -> Option<K> {
    // From text, as the watch does, so that a program holds one decoder of `K`.
    sink::decode(str::from_utf8(json).ok()?).ok()
}
