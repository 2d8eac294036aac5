//! The indexes that every informer has. Each is built at its first use.

use crate::{
    ObjectKey, controller_of,
    selectors::{self, LABEL_INDEX, SELECTOR_INDEX, label_values, selector_values},
    sink::CachedResource,
};
use k8s_openapi::api::core::v1::{Pod, Volume};
use luthier_core::MemoryCache;
use std::any::{Any, TypeId};

type PodIndex = (&'static str, fn(&Pod) -> Vec<String>);

const POD_INDEXES: [PodIndex; 2] = [("node", node), ("luthier/claim", claims)];

/// Returns an empty cache with the built-in indexes of `K`.
pub fn indexed<K: CachedResource>() -> MemoryCache<ObjectKey, K> {
    let mut cache = MemoryCache::new()
        .with_lazy_index("namespace", |object: &K| {
            Vec::from_iter(object.meta().namespace.clone())
        })
        .with_lazy_index("owner", |object: &K| {
            let owners = object.meta().owner_references.iter().flatten();
            owners.map(|owner| owner.uid.clone()).collect()
        })
        .with_lazy_index("orphan", |object: &K| match controller_of(object) {
            Some(_) => vec![],
            None => Vec::from_iter(object.meta().namespace.clone()),
        })
        .with_lazy_index("luthier/uid", |object: &K| {
            Vec::from_iter(object.meta().uid.clone())
        })
        .with_lazy_index(LABEL_INDEX, |object: &K| label_values(object.meta()));

    if selectors::is_built_in(TypeId::of::<K>()) {
        cache = cache.with_lazy_index(SELECTOR_INDEX, |object: &K| {
            selector_values(object.meta(), selectors::of_built_in(object))
        });
    }

    if TypeId::of::<K>() == TypeId::of::<Pod>() {
        for (name, values) in POD_INDEXES {
            cache = cache.with_lazy_index(name, move |object: &K| {
                let pod = (object as &dyn Any).downcast_ref();
                pod.map(values).unwrap_or_default()
            });
        }
    }
    cache
}

fn node(pod: &Pod) -> Vec<String> {
    Vec::from_iter(pod.spec.as_ref().and_then(|spec| spec.node_name.clone()))
}

fn claims(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let claim = |volume: &Volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(format!("{namespace}/{}", source.claim_name)),
        (None, Some(_)) => Some(format!("{namespace}/{name}-{}", volume.name)),
        (None, None) => None,
    };

    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(claim).collect()
}
