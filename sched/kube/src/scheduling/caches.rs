//! The informer caches that the scheduler reads.

use super::session::{CacheUpdate, UpdateStream};
use crate::{cache::SchedulerCache, device_binding::DeviceCaches, workloads::Workloads};
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use luthier_core::Delta;
use luthier_env::MonotonicTime;
use luthier_kube::{Informers, ObjectKey, Objects, PodGroup};
use luthier_sched::PodInfo;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct InformerCaches {
    pub(crate) pods: Objects<Pod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) groups: Option<Objects<PodGroup>>,
    pub(crate) devices: DeviceCaches,
    pub(crate) workloads: Workloads,
    informers: Informers,
}

impl InformerCaches {
    pub(super) fn new(informers: &Informers, pod_groups: bool) -> Self {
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

    /// Returns a stream of all existing objects, followed by each change.
    pub(super) fn subscribe(&self) -> UpdateStream {
        let informers = &self.informers;
        let kinds = [
            updates(&self.nodes, SchedulerCache::node_changed),
            updates(&informers.all(), SchedulerCache::namespace_changed),
            updates(&informers.all(), SchedulerCache::budget_changed),
            updates(&self.claims, SchedulerCache::claim_changed),
            updates(&self.volumes, SchedulerCache::volume_changed),
            updates(&informers.all(), SchedulerCache::class_changed),
            updates(&informers.all(), SchedulerCache::pool_changed),
            updates(&informers.all(), SchedulerCache::driver_changed),
            updates(&informers.all(), SchedulerCache::attachment_changed),
            updates(&informers.all(), SchedulerCache::node_drivers_changed),
            updates(&self.devices.classes, SchedulerCache::device_class_changed),
            updates(&self.devices.slices, SchedulerCache::device_slice_changed),
            updates(&self.devices.claims, SchedulerCache::device_claim_changed),
            updates(&self.pods, SchedulerCache::pod_changed),
        ];
        let groups = self
            .groups
            .iter()
            .map(|groups| updates(groups, SchedulerCache::group_changed));
        kinds.into_iter().chain(groups).collect()
    }

    /// Returns the Pod object, unless it was deleted or replaced.
    pub(crate) fn pod(&self, pod: &PodInfo) -> Option<Arc<Pod>> {
        let object = self
            .pods
            .get(&ObjectKey::new(&*pod.namespace, &*pod.name))?;
        (object.metadata.uid.as_deref() == Some(&*pod.uid.0)).then_some(object)
    }
}

fn updates<T: Send + Sync + 'static>(
    objects: &Objects<T>,
    apply: fn(&mut SchedulerCache, MonotonicTime, Delta<T>),
) -> BoxStream<'static, CacheUpdate> {
    let updates =
        move |delta| -> CacheUpdate { Box::new(move |cache, now| apply(cache, now, delta)) };
    objects.subscribe().map(updates).boxed()
}
