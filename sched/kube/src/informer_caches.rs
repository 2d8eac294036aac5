//! The informer caches that the scheduler reads.

use crate::{device_binding::DeviceCaches, workloads::Workloads};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use luthier_kube::{Informers, ObjectKey, Objects, PodGroup, TrimmedPod};
use luthier_sched::PodInfo;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct InformerCaches {
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) groups: Option<Objects<PodGroup>>,
    pub(crate) devices: DeviceCaches,
    pub(crate) workloads: Workloads,
    pub(crate) informers: Informers,
}

impl InformerCaches {
    pub(crate) fn new(informers: &Informers, pod_groups: bool) -> Self {
        Self {
            pods: informers.all(),
            nodes: informers.all(),
            claims: informers.all(),
            volumes: informers.all(),
            groups: pod_groups.then(|| informers.optional()),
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
        let object = self
            .pods
            .get(&ObjectKey::new(&*pod.namespace, &*pod.name))?;
        (object.metadata.uid.as_deref() == Some(&*pod.uid.0)).then_some(object)
    }
}
