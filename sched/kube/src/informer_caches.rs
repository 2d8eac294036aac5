//! The informer caches that the scheduler reads.

use crate::{device_binding::DeviceCaches, workloads::Workloads};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::Resource;
use luthier_env::Env;
use luthier_kube::{Informers, ObjectKey, Objects, PodGroup, TrimmedPod, version_of};
use luthier_sched::PodInfo;
use std::{sync::Arc, time::Duration};

/// The longest wait for the cache of whole pods to catch up with that of trimmed ones.
const MAX_CACHE_WAIT: Duration = Duration::from_secs(10);

/// The failure to read a pod whose latest version has not reached the cache of whole pods.
#[derive(Debug, thiserror::Error)]
#[error("the cache of whole pods lacks the latest version of {0} after {MAX_CACHE_WAIT:?}")]
pub(crate) struct StaleCache(ObjectKey);

#[derive(Debug)]
pub(crate) struct InformerCaches {
    pub(crate) pods: Objects<TrimmedPod>,
    /// `None` without extenders, which alone read more than a trimmed pod has.
    whole_pods: Option<Objects<Pod>>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) groups: Option<Objects<PodGroup>>,
    pub(crate) devices: DeviceCaches,
    pub(crate) workloads: Workloads,
    pub(crate) informers: Informers,
}

impl InformerCaches {
    pub(crate) fn new(informers: &Informers, has_extenders: bool, has_pod_groups: bool) -> Self {
        Self {
            pods: informers.all(),
            whole_pods: has_extenders.then(|| informers.all()),
            nodes: informers.all(),
            claims: informers.all(),
            volumes: informers.all(),
            groups: has_pod_groups.then(|| informers.optional()),
            devices: DeviceCaches::new(informers),
            workloads: Workloads {
                services: informers.all(),
                controllers: informers.all(),
                replica_sets: informers.all(),
                stateful_sets: informers.all(),
            },
            informers: informers.clone(),
        }
    }

    /// Returns the Pod object, unless it was deleted or replaced.
    pub(crate) fn pod(&self, pod: &PodInfo) -> Option<Arc<TrimmedPod>> {
        find(&self.pods, pod)
    }

    /// Like [`pod`](Self::pod), but returns all fields, of a version that is at least as new.
    pub(crate) async fn whole_pod(
        &self,
        env: &Env,
        pod: &PodInfo,
    ) -> Result<Option<Arc<Pod>>, StaleCache> {
        let (Some(whole_pods), Some(trimmed)) = (&self.whole_pods, self.pod(pod)) else {
            return Ok(None);
        };

        // Each cache has its own watch.
        let observed = whole_pods.observed(version_of(&*trimmed));
        match env.timeout(MAX_CACHE_WAIT, observed).await {
            Ok(()) => Ok(find(whole_pods, pod)),
            Err(_) => Err(StaleCache(key(pod))),
        }
    }
}

fn find<K: Resource>(pods: &Objects<K>, pod: &PodInfo) -> Option<Arc<K>> {
    let object = pods.get(&key(pod))?;
    (object.meta().uid.as_deref() == Some(&*pod.uid.0)).then_some(object)
}

fn key(pod: &PodInfo) -> ObjectKey {
    ObjectKey::new(&*pod.namespace, &*pod.name)
}
