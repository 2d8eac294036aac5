//! The indexes that every informer has. Each is built at its first use.

use crate::{
    ObjectKey, TrimmedPod, controller_of,
    selectors::{self, LABEL_INDEX, SELECTOR_INDEX, label_values, selector_values},
    sink::CachedResource,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::MemoryCache;
use std::any::{Any, TypeId};

type PodIndex = (&'static str, fn(&dyn Any) -> Vec<String>);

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

    if [TypeId::of::<Pod>(), TypeId::of::<TrimmedPod>()].contains(&TypeId::of::<K>()) {
        for (name, values) in POD_INDEXES {
            cache = cache.with_lazy_index(name, move |object: &K| values(object));
        }
    }
    cache
}

/// Evaluates `$values` with the `Pod` or the `TrimmedPod` that `$object` is.
macro_rules! with_either_pod {
    ($object:expr, |$pod:ident| $values:expr) => {
        match $object.downcast_ref::<TrimmedPod>() {
            Some($pod) => $values,
            None => $object
                .downcast_ref::<Pod>()
                .map_or_else(Vec::new, |$pod| $values),
        }
    };
}

fn node(object: &dyn Any) -> Vec<String> {
    with_either_pod!(object, |pod| {
        Vec::from_iter(pod.spec.as_ref().and_then(|spec| spec.node_name.clone()))
    })
}

fn claims(object: &dyn Any) -> Vec<String> {
    with_either_pod!(object, |pod| {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let name = pod.metadata.name.as_deref().unwrap_or_default();

        let mut claims = vec![];
        for volume in pod.spec.iter().flat_map(|spec| &spec.volumes).flatten() {
            if let Some(source) = &volume.persistent_volume_claim {
                claims.push(format!("{namespace}/{}", source.claim_name));
            } else if volume.ephemeral.is_some() {
                claims.push(format!("{namespace}/{name}-{}", volume.name));
            }
        }
        claims
    })
}
