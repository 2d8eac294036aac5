//! The changes of counted objects, by quota.
//!
//! Source: `pkg/controller/resourcequota/resource_quota_monitor.go`.

use super::usage;
use futures::{StreamExt, future::ready, stream::BoxStream};
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaSpec};
use kube::Resource;
use luthier_core::Delta;
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, ParsedQuantity, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The resources whose objects have changed, each with the usage that was added, in billionths.
pub(super) type Arrivals = BTreeMap<String, i128>;

/// A stream of the quotas to reconcile.
pub(super) type Keys = BoxStream<'static, Vec<ObjectKey>>;

#[derive(Clone, Debug)]
pub(super) struct Monitor {
    pub(super) quotas: Objects<ResourceQuota>,
    arrivals: Arc<Mutex<BTreeMap<ObjectKey, Arrivals>>>,
}

impl Monitor {
    pub(super) fn new(quotas: Objects<ResourceQuota>) -> Self {
        Self {
            quotas,
            arrivals: Arc::default(),
        }
    }

    /// Returns the changes since the last call. The caches have all of them.
    pub(super) fn take(&self, key: &ObjectKey) -> Arrivals {
        lock(&self.arrivals).remove(key).unwrap_or_default()
    }

    /// Records the changes of `objects`, and streams the quotas that they concern. `charge` returns
    /// an object's usage of a resource, or `None` if the quota does not count it for that.
    pub(super) fn watch<K: Resource + Send + Sync + 'static>(
        &self,
        objects: &Objects<K>,
        charge: impl Fn(&ResourceQuotaSpec, &str, &Arc<K>) -> Option<ParsedQuantity> + Send + 'static,
    ) -> Keys {
        let monitor = self.clone();
        let is_initial = |delta: &Delta<K>| ready(!matches!(delta, Delta::Synced));
        let changes = objects.subscribe().skip_while(is_initial);
        let keys = changes.map(move |delta| match &delta {
            Delta::Upsert { old, new } => monitor.record(old.as_ref(), Some(new), &charge),
            Delta::Delete(old) => monitor.record(Some(old), None, &charge),
            _ => monitor.invalidate_all(),
        });
        keys.filter(|keys| ready(!keys.is_empty())).boxed()
    }

    /// Marks every resource as changed, because a count may have preceded some initial objects.
    fn invalidate_all(&self) -> Vec<ObjectKey> {
        let mut keys = vec![];
        for quota in self.quotas.list() {
            let key = key_of(&*quota);
            for name in quota.spec.iter().flat_map(usage::limited) {
                self.add(&key, name, 0);
            }
            keys.push(key);
        }
        keys
    }

    fn record<K: Resource>(
        &self,
        old: Option<&Arc<K>>,
        new: Option<&Arc<K>>,
        charge: &impl Fn(&ResourceQuotaSpec, &str, &Arc<K>) -> Option<ParsedQuantity>,
    ) -> Vec<ObjectKey> {
        let namespace = new.or(old).and_then(|o| o.meta().namespace.as_deref());
        let is_same_object = old.map(|o| &o.meta().uid) == new.map(|o| &o.meta().uid);

        let mut keys = vec![];
        for quota in self
            .quotas
            .by_index("namespace", namespace.unwrap_or_default())
        {
            let Some(spec) = &quota.spec else {
                continue;
            };
            let key = key_of(&*quota);
            for name in usage::limited(spec) {
                let before = old.and_then(|object| charge(spec, name, object));
                let after = new.and_then(|object| charge(spec, name, object));
                if before.is_some() || after.is_some() {
                    let before = before.filter(|_| is_same_object).unwrap_or_default();
                    let after = after.unwrap_or_default();
                    self.add(&key, name, after.to_nano().saturating_sub(before.to_nano()));
                    keys.push(key.clone());
                }
            }
        }
        keys.dedup();
        keys
    }

    fn add(&self, key: &ObjectKey, name: &str, growth: i128) {
        let mut all = lock(&self.arrivals);
        let arrivals = all.entry(key.clone()).or_default();
        let amount = arrivals.entry(name.to_owned()).or_default();
        *amount = amount.saturating_add(growth.max(0));
    }
}
