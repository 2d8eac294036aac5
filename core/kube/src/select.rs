//! Matching selectors against a cache, by the indexes of [`selectors`](crate::selectors).

use crate::{
    Objects, key_of,
    selectors::{LABEL_INDEX, SELECTOR_INDEX, Selects, labels, namespace, paths_to, requirements},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::{
    Resource,
    core::{Selector, SelectorExt},
};
use std::{collections::BTreeMap, sync::Arc};

/// An extension trait that matches selectors against the caches of [`Informers`](crate::Informers),
/// without a scan of the namespace.
///
/// ```
/// use k8s_openapi::api::core::v1::{Pod, Service};
/// use luthier_kube::{ObjectKey, Objects, SelectExt, key_of};
///
/// fn backends(pods: &Objects<Pod>, service: &Service) -> usize {
///     pods.selected_by(service).len()
/// }
///
/// fn services_to_wake(services: &Objects<Service>, pod: &Pod) -> Vec<ObjectKey> {
///     services.selecting(pod).iter().map(|service| key_of(&**service)).collect()
/// }
/// ```
///
/// # Caveats
/// Only `matchLabels` and the operator `In` are indexed. A selector with neither is compared with
/// each object of its namespace.
pub trait SelectExt<K> {
    /// Returns the objects in the namespace of `selecting` that its selector matches, sorted by
    /// key. It visits the objects with the rarest of the selector's labels.
    fn selected_by(&self, selecting: &impl Selects) -> Vec<Arc<K>>;

    /// Returns the objects in the namespace of `selected` whose selector matches it, sorted by key.
    ///
    /// The cache of a kind of your own needs
    /// [`index_selectors`](crate::InformerBuilder::index_selectors).
    fn selecting(&self, selected: &impl Resource) -> Vec<Arc<K>>
    where
        K: Selects;
}

impl<K: Resource + Send + Sync + 'static> SelectExt<K> for Objects<K> {
    fn selected_by(&self, selecting: &impl Selects) -> Vec<Arc<K>> {
        selected(self, namespace(selecting.meta()), selecting.selector())
    }

    fn selecting(&self, selected: &impl Resource) -> Vec<Arc<K>>
    where
        K: Selects,
    {
        let meta = selected.meta();
        let has_any = |value: &str| self.count(SELECTOR_INDEX, value) > 0;

        let mut found = vec![];
        for path in paths_to(meta, &has_any) {
            found.append(&mut self.by_index(SELECTOR_INDEX, &path));
        }

        found.retain(|object| parse(object.selector()).is_some_and(|s| s.matches(labels(meta))));
        found.sort_by(|a, b| a.meta().name.cmp(&b.meta().name));
        found
    }
}

fn selected<K: Resource>(
    objects: &Objects<K>,
    within: &str,
    selector: Option<LabelSelector>,
) -> Vec<Arc<K>> {
    let requirements = selector.iter().flat_map(|s| requirements(within, s));
    let count = |values: &Vec<String>| -> usize {
        values.iter().map(|v| objects.count(LABEL_INDEX, v)).sum()
    };
    let rarest = requirements.min_by_key(count);
    let Some(selector) = parse(selector) else {
        return vec![];
    };

    let mut found = match rarest.as_deref() {
        Some([value]) => objects.by_index(LABEL_INDEX, value),
        Some(values) => {
            let each = values.iter().flat_map(|v| objects.by_index(LABEL_INDEX, v));
            let by_key = BTreeMap::from_iter(each.map(|object| (key_of(&*object), object)));
            by_key.into_values().collect()
        }
        None if within.is_empty() => objects.list(),
        None => objects.by_index("namespace", within),
    };

    found.retain(|object| {
        namespace(object.meta()) == within && selector.matches(labels(object.meta()))
    });
    found
}

fn parse(selector: Option<LabelSelector>) -> Option<Selector> {
    let selector = selector?;
    // kube checks less than Kubernetes' `labels.NewRequirement`, and would let an empty `NotIn`
    // match everything.
    for expression in selector.match_expressions.iter().flatten() {
        let has_values = expression.values.as_ref().is_some_and(|v| !v.is_empty());
        if has_values != matches!(&*expression.operator, "In" | "NotIn") {
            return None;
        }
    }
    selector.try_into().ok()
}
