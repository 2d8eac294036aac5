//! Subscriptions that leave out the changes which need no reconcile.

use crate::{expectations::Expectations, writer::Kind};
use futures::{StreamExt, future::ready, stream::BoxStream};
use luthier_core::Delta;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, generation_changed, key_of, version_of};
use std::sync::Arc;

/// Subscribes to a cache of children without its initial objects.
///
/// The loop must queue every parent by another source. With
/// [`Sources::deltas`](luthier_core::Sources::deltas) it reads them only after these objects.
pub(crate) fn after_sync<K: Kind>(children: &Objects<K>) -> BoxStream<'static, Delta<K>> {
    let is_initial = |delta: &Delta<K>| ready(!matches!(delta, Delta::Synced));
    children.subscribe().skip_while(is_initial).boxed()
}

/// Returns a view of `workloads` that hides the controller's latest write, if that is a status with
/// which the workload `is_at_rest`.
///
/// Its reconcile would find nothing to do. It would also wait behind the whole backlog, and then
/// unpack pods that have long been idle.
pub(crate) fn without_final_writes<K: Kind>(
    workloads: &Objects<K>,
    writes: Arc<Expectations<ObjectKey>>,
    is_at_rest: fn(&K) -> bool,
) -> Objects<K> {
    // After a relist, one update may also hold a change that came before the write.
    workloads.when(move |old, new| {
        generation_changed(old, new)
            || !is_at_rest(new)
            || !writes.is_last_write(&key_of(new), version_of(new))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use luthier_core::MemoryCache;
    use serde_json::json;

    /// Returns a set that wants one pod, and whose status is that of its generation.
    fn set([version, generation, ready]: [u64; 3]) -> ReplicaSet {
        let set = json!({
            "metadata": {
                "namespace": "default", "name": "web",
                "resourceVersion": version.to_string(), "generation": generation,
            },
            "spec": { "replicas": 1, "selector": {} },
            "status": {
                "observedGeneration": generation,
                "replicas": 1, "readyReplicas": ready, "availableReplicas": ready,
            },
        });
        serde_json::from_value(set).unwrap()
    }

    fn is_ready(set: &ReplicaSet) -> bool {
        set.status.as_ref().and_then(|s| s.ready_replicas) == Some(1)
    }

    #[test]
    fn only_the_controllers_own_final_status_is_hidden() {
        let key = ObjectKey::new("default", "web");
        let writes = Arc::new(Expectations::new());
        writes.record_write(&key, 5);

        for (case, states, wakes) in [
            ("own final status", vec![[5, 1, 1]], false),
            ("own interim status", vec![[5, 1, 0]], true),
            ("foreign status", vec![[6, 1, 1]], true),
            ("foreign, then own", vec![[4, 1, 1], [5, 1, 1]], true),
            ("own, then foreign", vec![[5, 1, 1], [6, 1, 1]], true),
            ("relist with a new spec", vec![[5, 2, 1]], true),
        ] {
            let cache = Arc::new(MemoryCache::<ObjectKey, ReplicaSet>::synced());
            cache.put(key.clone(), set([1, 1, 0]));
            let sets: Objects<ReplicaSet> = cache.clone();
            let view = without_final_writes(&sets, writes.clone(), is_ready);
            let mut changes = after_sync(&view);
            let mut next = || changes.next().now_or_never().flatten();
            assert!(matches!(next(), Some(Delta::Synced)));

            for state in states {
                cache.put(key.clone(), set(state));
            }
            assert_eq!(next().is_some(), wakes, "{case}");
        }
    }
}
