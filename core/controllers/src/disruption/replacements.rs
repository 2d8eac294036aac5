//! The detection of evicted pods whose names new pods have taken, as in a StatefulSet.
//!
//! `status.disruptedPods` has only names and whole seconds. Kubernetes relies on a reconcile between
//! the old pod and the new one, and otherwise counts the new one as disrupted for two minutes. Pods
//! are replaced quickly enough here for that to happen.
//!
//! Our API server dates an entry after the creation of its pod, but other writers may use the same
//! second. So a pod of that second is a replacement only if the status had another with its name.

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use luthier_env::lock;
use luthier_kube::{ObjectKey, TrimmedPod, key_of};
use std::{
    borrow::Cow,
    cmp::Ordering,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

type UidsByName = BTreeMap<String, String>;

/// The pods from which each budget's stored status was computed.
#[derive(Debug, Default)]
pub(crate) struct CountedPods(Mutex<BTreeMap<ObjectKey, UidsByName>>);

impl CountedPods {
    pub(super) fn has(&self, budget: &ObjectKey) -> bool {
        lock(&self.0).contains_key(budget)
    }

    pub(super) fn record(&self, budget: &ObjectKey, pods: &[Arc<TrimmedPod>]) {
        // The status has no entry for a terminating pod, so a later one is for its successor.
        let live = pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_none());
        let uids = live
            .filter_map(|pod| Some((pod.name_any(), pod.uid()?)))
            .collect();
        lock(&self.0).insert(budget.clone(), uids);
    }

    pub(super) fn forget(&self, budget: &ObjectKey) {
        lock(&self.0).remove(budget);
    }

    /// Returns `budget` without the entries of `disruptedPods` whose pods one of `pods` has replaced.
    pub(super) fn without_replaced<'a>(
        &self,
        budget: &'a PodDisruptionBudget,
        pods: &[Arc<TrimmedPod>],
    ) -> Cow<'a, PodDisruptionBudget> {
        let Some(evicted) = budget
            .status
            .as_ref()
            .and_then(|s| s.disrupted_pods.as_ref())
        else {
            return Cow::Borrowed(budget);
        };
        let all = lock(&self.0);
        let counted = all.get(&key_of(budget));
        let mut evicted = evicted.clone();

        for pod in pods {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            let Some(evicted_at) = evicted.get(name) else {
                continue;
            };

            let counted_uid = counted.and_then(|uids| uids.get(name));
            let is_replacement = match pod
                .metadata
                .creation_timestamp
                .as_ref()
                .cmp(&Some(evicted_at))
            {
                Ordering::Less => false,
                _ if counted_uid == pod.metadata.uid.as_ref() => false,
                Ordering::Equal => counted_uid.is_some(),
                Ordering::Greater => true,
            };
            if is_replacement {
                evicted.remove(name);
            }
        }

        let mut budget = budget.clone();
        budget.status.get_or_insert_default().disrupted_pods = Some(evicted);
        Cow::Owned(budget)
    }
}
