//! Applies storage events to the cache.

use super::SchedulerCache;
use crate::{node_info, storage};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment},
};
use kube::ResourceExt;
use luthier_core::Delta;
use luthier_env::MonotonicTime;
use luthier_kube::key_of;
use luthier_sched::{Event, NodeInfo};
use std::sync::Arc;

impl SchedulerCache {
    pub(crate) fn claim_changed(
        &mut self,
        now: MonotonicTime,
        delta: Delta<PersistentVolumeClaim>,
    ) {
        let (claim, exists) = match delta {
            Delta::Upsert { new, .. } => (storage::claim(&new), true),
            Delta::Delete(old) => (storage::claim(&old), false),
            _ => return self.mark_synced("claims"),
        };
        let known = self.cluster.storage();
        let known = known.claim(&claim.namespace, &claim.name);
        if exists && known.is_some_and(|k| **k == claim) {
            return;
        }
        let (namespace, name) = (claim.namespace.clone(), claim.name.clone());
        let current = exists.then(|| claim.clone());
        self.cluster.set_claim(namespace, name, current);
        let event = Event::ClaimChanged(Arc::new(claim));
        self.queue.event(now, event, &self.scheduler);
    }

    pub(crate) fn volume_changed(&mut self, now: MonotonicTime, delta: Delta<PersistentVolume>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let volume = storage::volume(&new);
                let known = self.cluster.storage().volume(&volume.name);
                if known.is_none_or(|k| **k != volume) {
                    self.cluster.set_volume(volume.name.clone(), Some(volume));
                    self.storage_changed(now);
                }
            }
            Delta::Delete(old) => self.cluster.set_volume(old.name_any(), None),
            _ => self.mark_synced("volumes"),
        }
    }

    pub(crate) fn class_changed(&mut self, now: MonotonicTime, delta: Delta<StorageClass>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let class = storage::class(&new);
                self.cluster
                    .set_storage_class(class.name.clone(), Some(class));
                self.storage_changed(now);
            }
            Delta::Delete(old) => self.cluster.set_storage_class(old.name_any(), None),
            _ => self.mark_synced("classes"),
        }
    }

    pub(crate) fn pool_changed(&mut self, now: MonotonicTime, delta: Delta<CSIStorageCapacity>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let pool = storage::pool(&new);
                self.cluster
                    .set_storage_capacity(key_of(&*new).to_string(), Some(pool));
                self.storage_changed(now);
            }
            Delta::Delete(old) => self
                .cluster
                .set_storage_capacity(key_of(&*old).to_string(), None),
            _ => self.mark_synced("pools"),
        }
    }

    pub(crate) fn driver_changed(&mut self, now: MonotonicTime, delta: Delta<CSIDriver>) {
        let (driver, tracks_capacity) = match delta {
            Delta::Upsert { new, .. } => {
                let tracks_capacity = new.spec.storage_capacity == Some(true);
                (new, tracks_capacity)
            }
            Delta::Delete(old) => (old, false),
            _ => return self.mark_synced("drivers"),
        };
        self.cluster
            .set_capacity_tracking(driver.name_any(), tracks_capacity);
        self.storage_changed(now);
    }

    pub(crate) fn attachment_changed(
        &mut self,
        now: MonotonicTime,
        delta: Delta<VolumeAttachment>,
    ) {
        match delta {
            Delta::Upsert { new, .. } => {
                if let Some(attachment) = storage::attachment(&new) {
                    self.cluster.attach(new.name_any(), attachment);
                }
            }
            Delta::Delete(old) => {
                self.cluster.detach(&old.name_any(), &old.spec.node_name);
                self.storage_changed(now);
            }
            _ => self.mark_synced("attachments"),
        }
    }

    /// Applies a CSINode event. Its attach limits are part of the node's `NodeInfo`.
    pub(crate) fn node_drivers_changed(&mut self, now: MonotonicTime, delta: Delta<CSINode>) {
        let name = match delta {
            Delta::Upsert { new, .. } => {
                let name = new.name_any();
                self.drivers.insert(name.clone(), new);
                name
            }
            Delta::Delete(old) => {
                let name = old.name_any();
                self.drivers.remove(&name);
                name
            }
            _ => return self.mark_synced("node drivers"),
        };
        let node = self.cluster.node(&name);
        if let Some(old) = node.and_then(|id| self.cluster.info(id)).cloned() {
            let mut new = (*old).clone();
            new.attach_limits.clear();
            self.set_node(now, self.with_drivers(new));
        }
    }

    /// Converts a node, with the attach limits of its CSINode.
    pub(super) fn node_with_drivers(&self, node: &Node) -> NodeInfo {
        self.with_drivers(node_info(node))
    }

    fn with_drivers(&self, info: NodeInfo) -> NodeInfo {
        match self.drivers.get(&*info.name) {
            Some(drivers) => storage::with_drivers(info, drivers),
            None => info,
        }
    }

    fn storage_changed(&mut self, now: MonotonicTime) {
        self.queue
            .event(now, Event::StorageChanged, &self.scheduler);
    }
}
