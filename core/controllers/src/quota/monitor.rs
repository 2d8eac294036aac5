//! The changes of counted objects, by quota.
//!
//! Source: `pkg/controller/resourcequota/resource_quota_monitor.go`.

use super::usage;
use futures::{StreamExt, future::ready, stream::BoxStream};
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaSpec};
use kube::{Resource, ResourceExt};
use luthier_core::Delta;
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The changes that concern one quota.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) affects_pods: bool,
    /// Whether an object was deleted, or has given up usage.
    pub(super) has_release: bool,
}

/// A stream of the quotas to reconcile.
pub(super) type Keys = BoxStream<'static, Vec<ObjectKey>>;

#[derive(Clone, Debug)]
pub(super) struct Monitor {
    pub(super) quotas: Objects<ResourceQuota>,
    changes: Arc<Mutex<BTreeMap<ObjectKey, Changes>>>,
}

impl Monitor {
    pub(super) fn new(quotas: Objects<ResourceQuota>) -> Self {
        Self {
            quotas,
            changes: Arc::default(),
        }
    }

    /// Returns the changes since the last call. The caches have all of them.
    pub(super) fn take(&self, key: &ObjectKey) -> Changes {
        lock(&self.changes).remove(key).unwrap_or_default()
    }

    pub(super) fn has_release(&self, key: &ObjectKey) -> bool {
        let changes = lock(&self.changes);
        changes.get(key).is_some_and(|changes| changes.has_release)
    }

    /// Records the changes of `objects`, and streams the quotas that they concern. `releases`
    /// returns whether a change from an old state, if any, gives up usage. `uses` returns whether
    /// objects of this kind can use a resource of a quota.
    pub(super) fn watch<K: Resource + Send + Sync + 'static>(
        &self,
        objects: &Objects<K>,
        releases: fn(Option<&K>, &K) -> bool,
        uses: impl Fn(&ResourceQuotaSpec, &str) -> bool + Send + 'static,
    ) -> Keys {
        let monitor = self.clone();
        let is_initial = |delta: &Delta<K>| ready(!matches!(delta, Delta::Synced));
        let changes = objects.subscribe().skip_while(is_initial);
        let keys = changes.map(move |delta| {
            let (object, is_release) = match &delta {
                Delta::Upsert { old, new } => {
                    let is_replaced = old.as_ref().is_some_and(|o| o.meta().uid != new.meta().uid);
                    (&**new, is_replaced || releases(old.as_deref(), new))
                }
                Delta::Delete(old) => (&**old, true),
                // A count may have preceded some of the initial objects.
                _ => return monitor.record(&monitor.quotas.list(), false, &uses),
            };
            let namespace = object.namespace().unwrap_or_default();
            let quotas = monitor.quotas.by_index("namespace", &namespace);
            monitor.record(&quotas, is_release, &uses)
        });
        keys.filter(|keys| ready(!keys.is_empty())).boxed()
    }

    fn record(
        &self,
        quotas: &[Arc<ResourceQuota>],
        is_release: bool,
        uses: &dyn Fn(&ResourceQuotaSpec, &str) -> bool,
    ) -> Vec<ObjectKey> {
        let mut keys = vec![];
        for quota in quotas {
            let Some(spec) = &quota.spec else {
                continue;
            };
            let names = Vec::from_iter(usage::limited(spec).filter(|name| uses(spec, name)));
            if names.is_empty() {
                continue;
            }

            let key = key_of(&**quota);
            let mut all = lock(&self.changes);
            let changes = all.entry(key.clone()).or_default();
            changes.affects_pods |= names.into_iter().any(usage::is_pod_resource);
            changes.has_release |= is_release;
            keys.push(key);
        }
        keys
    }
}
