//! Applies device events to the cache, and tracks in-flight writes to ResourceClaims.
//!
//! Invariant: a device counts as in use from the decision until the claim is observed with it, or
//! until no write can allocate it to the claim any more. Pod events cannot decide this, because a
//! pod may be observed as bound or deleted before its claim is updated.

use super::{Action, SchedulerCache};
use crate::devices;
use crate::reservation::{Deallocation, Reservation, Reservations, WriteState};
use crate::resource_slice::ResourceSlice;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kube::ResourceExt;
use luthier_core::Delta;
use luthier_env::MonotonicTime;
use luthier_kube::version_of;
use luthier_sched::{
    ClaimRef, Event, PodInfo, Rejection, devices::Allocation, plugins::DynamicResources,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::Mutex;

/// A write without a response counts as lost after this time, twice the API server's request
/// timeout.
const LOST_WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// The cached ResourceClaims and their in-flight writes.
#[derive(Debug, Default)]
pub(super) struct DeviceClaims {
    objects: BTreeMap<ClaimRef, Arc<ResourceClaim>>,
    writing: BTreeMap<ClaimRef, PendingWrites>,
}

#[derive(Debug, Default)]
struct PendingWrites {
    /// Each action that may write the claim has a clone, and holds the lock while it writes.
    writes: Arc<Mutex<WriteState>>,
    /// The time since which no action has had a clone.
    idle_since: Option<MonotonicTime>,
}

impl DeviceClaims {
    fn writes(&mut self, claim: &ClaimRef) -> Arc<Mutex<WriteState>> {
        let writing = self.writing.entry(claim.clone()).or_default();
        writing.idle_since = None;
        writing.writes.clone()
    }
}

impl PendingWrites {
    /// Returns whether the claim at resourceVersion `seen` reflects all past and future writes.
    fn is_settled(&mut self, now: MonotonicTime, seen: u64) -> bool {
        let Some(sent) = Arc::get_mut(&mut self.writes).map(Mutex::get_mut) else {
            return false;
        };
        let lost = now - *self.idle_since.get_or_insert(now) >= LOST_WRITE_TIMEOUT;
        seen >= sent.allocated_at && sent.unconfirmed.is_none_or(|before| seen > before || lost)
    }
}

impl SchedulerCache {
    pub(crate) fn device_class_changed(&mut self, now: MonotonicTime, delta: Delta<DeviceClass>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let selectors = devices::class_selectors(&new);
                self.cluster
                    .set_device_class(new.name_any(), Some(selectors));
                self.device_event(now, Event::DevicesChanged);
            }
            Delta::Delete(old) => self.cluster.set_device_class(old.name_any(), None),
            _ => self.mark_synced("device classes"),
        }
    }

    pub(crate) fn device_slice_changed(&mut self, now: MonotonicTime, delta: Delta<ResourceSlice>) {
        let (name, slice) = match delta {
            Delta::Upsert { new, .. } => (new.name_any(), Some(devices::slice(&new.spec))),
            // A deletion can help too, because the slice may have made its pool invalid.
            Delta::Delete(old) => (old.name_any(), None),
            _ => return self.mark_synced("device slices"),
        };
        self.cluster.set_device_slice(name, slice);
        self.device_event(now, Event::DevicesChanged);
    }

    pub(crate) fn device_claim_changed(&mut self, now: MonotonicTime, delta: Delta<ResourceClaim>) {
        let (id, new) = match delta {
            Delta::Upsert { new, .. } => (devices::claim_ref(&new), Some(new)),
            Delta::Delete(old) => (devices::claim_ref(&old), None),
            _ => return self.mark_synced("device claims"),
        };
        let known = self.cluster.devices().claim(&id.namespace, &id.name);
        let known = known.map_or(&id, |claim| &claim.id).clone();
        self.device_claims.objects.remove(&known);
        let had = self.cluster.devices().allocation(&known).cloned();
        match new {
            Some(new) => {
                self.cluster.set_device_claim(devices::claim(&new));
                self.device_claims.objects.insert(id.clone(), new);
            }
            None => self.cluster.remove_device_claim(&id),
        }
        self.wake_if_freed(now, &known, had);
        self.device_event(now, Event::DeviceClaimChanged(id));
    }

    /// Returns the claim writes for a pod that has just been reserved on its node.
    pub(super) fn reservations(&mut self, pod: &PodInfo) -> Reservations {
        if pod.device_claims.is_empty() {
            return Some(vec![]);
        }
        let claims = self.cluster.devices().reserved(&pod.uid)?.to_vec();
        let each = claims.into_iter().map(|claim| {
            let devices = self.cluster.devices();
            let allocation = devices.allocation(&claim)?.clone();
            let is_new = devices
                .claim(&claim.namespace, &claim.name)?
                .allocation
                .is_none();
            self.cluster.pin_allocation(&claim, true);
            let writes = self.device_claims.writes(&claim);
            Some(Reservation {
                claim,
                allocation,
                is_new,
                writes,
            })
        });
        each.collect()
    }

    /// Deallocates a claim that keeps an unschedulable pod from fitting, if there is one.
    pub(super) fn unblock(&mut self, pod: &Arc<PodInfo>, why: &Rejection) {
        let claims = &mut self.device_claims;
        if let Some(id) = DynamicResources::blocking_claim(pod, why, &self.cluster)
            && let Some(claim) = claims.objects.get(&id).cloned()
            // If it is locked, a write is in flight, and that write requeues the pod.
            && let Ok(_guard) = claims.writes(&id).try_lock_owned()
        {
            let (pod, claim) = (pod.clone(), Deallocation { claim, _guard });
            self.actions.push_back(Action::Deallocate { pod, claim });
        }
    }

    /// Unpins the allocations whose writes have settled.
    pub(super) fn settle_devices(&mut self, now: MonotonicTime) {
        let DeviceClaims {
            objects, writing, ..
        } = &mut self.device_claims;
        let seen = |id: &ClaimRef| objects.get(id).map_or(u64::MAX, |c| version_of(&**c));
        let settled = writing.extract_if(.., |id, w| w.is_settled(now, seen(id)));
        for (id, _) in settled.collect::<Vec<_>>() {
            let had = self.cluster.devices().allocation(&id).cloned();
            self.cluster.pin_allocation(&id, false);
            self.wake_if_freed(now, &id, had);
        }
    }

    fn wake_if_freed(
        &mut self,
        now: MonotonicTime,
        claim: &ClaimRef,
        had: Option<Arc<Allocation>>,
    ) {
        if had.is_some() && had.as_ref() != self.cluster.devices().allocation(claim) {
            self.device_event(now, Event::DevicesChanged);
        }
    }

    fn device_event(&mut self, now: MonotonicTime, event: Event) {
        self.queue.event(now, event, &self.scheduler);
    }
}

#[cfg(test)]
mod tests;
