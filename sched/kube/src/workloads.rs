use crate::affinity::selector;
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    core::v1::{Pod, ReplicationController, Service},
};
use luthier_core::{Key, Sources};
use luthier_kube::{ObjectKey, Objects, VersionedField, controller_of};
use luthier_sched::{Operator, PodSelector, Requirement};
use std::collections::BTreeMap;

/// The informer caches from which a pod's default spreading selector is derived.
#[derive(Clone, Debug)]
pub(crate) struct Workloads {
    pub(crate) services: Objects<Service>,
    pub(crate) controllers: Objects<ReplicationController>,
    pub(crate) replica_sets: Objects<ReplicaSet>,
    pub(crate) stateful_sets: Objects<StatefulSet>,
}

impl Workloads {
    /// Delays a loop until these caches have synced. Their events enqueue no key.
    pub(crate) fn wait_for_sync<K: Key>(&self, sources: &mut Sources<K>) {
        sources.watch(&*self.services, |_| vec![]);
        sources.watch(&*self.controllers, |_| vec![]);
        sources.watch(&*self.replica_sets, |_| vec![]);
        sources.watch(&*self.stateful_sets, |_| vec![]);
    }

    /// Returns the `nodeName` in the template of the pod's controller.
    pub(crate) fn template_node(&self, pod: &Pod) -> Option<String> {
        let owner = controller_of(pod)?;
        let key = ObjectKey::new(pod.metadata.namespace.as_deref()?, &*owner.name);
        let template = match (&*owner.api_version, &*owner.kind) {
            ("v1", "ReplicationController") => self.controllers.get(&key)?.spec.clone()?.template?,
            ("apps/v1", "ReplicaSet") => {
                let set = self.replica_sets.get(&key)?;
                set.spec.optional()?.template.clone()?
            }
            ("apps/v1", "StatefulSet") => {
                let set = self.stateful_sets.get(&key)?;
                set.spec.optional()?.template.clone()
            }
            _ => return None,
        };
        template.spec?.node_name
    }

    /// Returns the default spreading selector of `pod`: the combined selectors of its Services and
    /// its controller.
    pub(crate) fn peers(&self, pod: &Pod) -> PodSelector {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let none = BTreeMap::new();
        let labels = pod.metadata.labels.as_ref().unwrap_or(&none);
        let mut equal = BTreeMap::new();
        for service in self.services.by_index("namespace", namespace) {
            let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref());
            let Some(selector) = selector else {
                continue;
            };
            if selector
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value))
            {
                equal.extend(selector.clone());
            }
        }
        let mut more = vec![];
        if let Some(owner) = controller_of(pod) {
            let key = ObjectKey::new(namespace, &*owner.name);
            match (&*owner.api_version, &*owner.kind) {
                ("v1", "ReplicationController") => {
                    let spec = self.controllers.get(&key).and_then(|c| c.spec.clone());
                    equal.extend(spec.and_then(|s| s.selector).into_iter().flatten());
                }
                ("apps/v1", "ReplicaSet") => {
                    let spec = self
                        .replica_sets
                        .get(&key)
                        .and_then(|c| c.spec.optional().cloned());
                    more.extend(spec.map(|s| selector(Some(&s.selector)).requirements));
                }
                ("apps/v1", "StatefulSet") => {
                    let spec = self
                        .stateful_sets
                        .get(&key)
                        .and_then(|c| c.spec.optional().cloned());
                    more.extend(spec.map(|s| selector(Some(&s.selector)).requirements));
                }
                _ => {}
            }
        }
        let equal = equal.iter();
        let equal = equal.map(|(key, value)| Requirement::new(&**key, Operator::In, [&**value]));
        PodSelector::new(equal.chain(more.into_iter().flatten()))
    }
}
