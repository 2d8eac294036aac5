//! The Services and controllers that a pod belongs to, from which its default spreading follows.
//!
//! Source: `pkg/scheduler/framework/plugins/helper/spread.go`.

use crate::affinity::selector;
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    core::v1::{Pod, ReplicationController, Service},
};
use luthier_core::{Key, Sources};
use luthier_kube::{
    ObjectKey, Objects, SelectExt, Selects, TrimmedPod, VersionedField, controller_of,
};
use luthier_sched::{Operator, PodSelector, Requirement};
use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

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

    /// Returns a function like [`peers`](Self::peers) that reuses its result for consecutive
    /// replicas. It misses later changes of the caches, so use it for one batch of pods.
    pub(crate) fn batch_peers(&self) -> impl Fn(Arc<TrimmedPod>) -> PodSelector + '_ {
        let last = RefCell::new(None::<(Arc<TrimmedPod>, PodSelector)>);
        move |pod: Arc<TrimmedPod>| {
            let mut last = last.borrow_mut();
            last.take_if(|(other, _)| {
                other.metadata.labels != pod.metadata.labels
                    || other.metadata.namespace != pod.metadata.namespace
                    || controller_of(&**other) != controller_of(&*pod)
            });
            let (_, peers) = last.get_or_insert_with(|| (pod.clone(), self.peers(&*pod)));
            peers.clone()
        }
    }

    /// Returns the default spreading selector of `pod`: the combined selectors of its Services and
    /// its controller.
    pub(crate) fn peers(&self, pod: &impl kube::Resource) -> PodSelector {
        let namespace = pod.meta().namespace.as_deref().unwrap_or_default();
        let mut equal = BTreeMap::new();
        for service in self.services.selecting(pod) {
            equal.extend(
                service
                    .selector()
                    .and_then(|s| s.match_labels)
                    .into_iter()
                    .flatten(),
            );
        }

        let mut more = vec![];
        if let Some(owner) = controller_of(pod) {
            let key = ObjectKey::new(namespace, &*owner.name);
            match (&*owner.api_version, &*owner.kind) {
                ("v1", "ReplicationController") => {
                    let own = self.controllers.get(&key).and_then(|c| c.selector());
                    equal.extend(own.and_then(|s| s.match_labels).into_iter().flatten());
                }
                ("apps/v1", "ReplicaSet") => {
                    let own = self.replica_sets.get(&key).and_then(|s| s.selector());
                    more.extend(own.map(|s| selector(Some(&s)).requirements));
                }
                ("apps/v1", "StatefulSet") => {
                    let own = self.stateful_sets.get(&key).and_then(|s| s.selector());
                    more.extend(own.map(|s| selector(Some(&s)).requirements));
                }
                _ => {}
            }
        }
        let equal = equal.iter();
        let equal = equal.map(|(key, value)| Requirement::new(&**key, Operator::In, [&**value]));
        PodSelector::new(equal.chain(more.into_iter().flatten()))
    }
}
