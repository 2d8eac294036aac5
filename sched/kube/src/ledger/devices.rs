//! What the API says of devices, as it comes in, and the writes to claims that are on their way.
//!
//! Invariant: a device counts as in use from the decision until the claim is seen with it, or no write can give it to the claim any more. The
//! pod cannot tell that: it may be seen bound, or deleted, before its claim is seen.

use super::{Ledger, Order};
use crate::devices;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use kube::ResourceExt;
use luthier_core::Delta;
use luthier_env::Mono;
use luthier_kube::version_of;
use luthier_sched::{
    ClaimRef, Event, PodInfo, Rejection, devices::Allocation, plugins::DynamicResources,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// A write without an answer is taken for lost after so long: twice what an API server gives a request.
const LOST_AFTER: Duration = Duration::from_secs(120);

/// The ledger's ResourceClaims.
#[derive(Debug, Default)]
pub(super) struct DeviceClaims {
    objects: BTreeMap<ClaimRef, Arc<ResourceClaim>>,
    writing: BTreeMap<ClaimRef, Writing>,
}

#[derive(Debug, Default)]
struct Writing {
    /// Each order that may write to the claim has a clone, and holds the lock while it does.
    writes: Arc<Mutex<Sent>>,
    /// Since when none has.
    idle_since: Option<Mono>,
}

/// What the writers of a claim know and the ledger may not.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// A resourceVersion at which it was allocated.
    allocated_at: u64,
    /// The resourceVersion that a write of unknown outcome was to replace. Any later one tells the outcome.
    pub(crate) unanswered: Option<u64>,
}

impl Sent {
    /// The claim was allocated at this resourceVersion.
    pub(crate) fn seen(&mut self, version: u64) {
        (self.allocated_at, self.unanswered) = (version, None);
    }
}

/// What a pod's claims must say before it is bound. `None`: it has claims for which nothing was decided.
pub(crate) type Reservations = Option<Vec<Reservation>>;

/// A claim to be reserved for a pod. Its devices are kept for it until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) claim: ClaimRef,
    pub(crate) allocation: Arc<Allocation>,
    /// The allocation was decided here, and may have to be written.
    pub(crate) is_new: bool,
    pub(crate) writes: Arc<Mutex<Sent>>,
}

/// A claim that a pod gives up. Later reservations wait until this is dropped.
#[derive(Debug)]
pub(crate) struct Deallocation {
    pub(crate) claim: Arc<ResourceClaim>,
    _turn: OwnedMutexGuard<Sent>,
}

impl DeviceClaims {
    fn writes(&mut self, claim: &ClaimRef) -> Arc<Mutex<Sent>> {
        let writing = self.writing.entry(claim.clone()).or_default();
        writing.idle_since = None;
        writing.writes.clone()
    }
}

impl Writing {
    /// Whether the claim at resourceVersion `seen` shows all that was and will be written.
    fn is_settled(&mut self, now: Mono, seen: u64) -> bool {
        let Some(sent) = Arc::get_mut(&mut self.writes).map(Mutex::get_mut) else {
            return false;
        };
        let lost = now - *self.idle_since.get_or_insert(now) >= LOST_AFTER;
        seen >= sent.allocated_at && sent.unanswered.is_none_or(|before| seen > before || lost)
    }
}

impl Ledger {
    pub(crate) fn device_class_changed(&mut self, now: Mono, delta: Delta<DeviceClass>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let selectors = devices::selectors(&new.spec.selectors);
                self.cluster
                    .set_device_class(new.name_any(), Some(selectors));
                self.device_event(now, Event::DevicesChanged);
            }
            Delta::Delete(old) => self.cluster.set_device_class(old.name_any(), None),
            _ => self.told("device classes"),
        }
    }

    pub(crate) fn device_slice_changed(&mut self, now: Mono, delta: Delta<ResourceSlice>) {
        let (name, slice) = match delta {
            Delta::Upsert { new, .. } => (new.name_any(), Some(devices::slice(&new.spec))),
            // That may help too: it may have made its pool invalid
            Delta::Delete(old) => (old.name_any(), None),
            _ => return self.told("device slices"),
        };
        self.cluster.set_device_slice(name, slice);
        self.device_event(now, Event::DevicesChanged);
    }

    pub(crate) fn device_claim_changed(&mut self, now: Mono, delta: Delta<ResourceClaim>) {
        let (id, new) = match delta {
            Delta::Upsert { new, .. } => (devices::claim_ref(&new), Some(new)),
            Delta::Delete(old) => (devices::claim_ref(&old), None),
            _ => return self.told("device claims"),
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

    /// What must be written for a pod that has just been reserved on its node.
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

    /// Has a pod that fits nowhere give up a claim that blocks it.
    pub(super) fn unblock(&mut self, pod: &Arc<PodInfo>, why: &Rejection) {
        let claims = &mut self.device_claims;
        if let Some(id) = DynamicResources::blocking_claim(pod, why, &self.cluster)
            && let Some(claim) = claims.objects.get(&id).cloned()
            // Otherwise it is being written, which has the pod tried again
            && let Ok(_turn) = claims.writes(&id).try_lock_owned()
        {
            let (pod, claim) = (pod.clone(), Deallocation { claim, _turn });
            self.orders.push_back(Order::Deallocate { pod, claim });
        }
    }

    /// Unpins the allocations whose writes are over.
    pub(super) fn settle_devices(&mut self, now: Mono) {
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

    fn wake_if_freed(&mut self, now: Mono, claim: &ClaimRef, had: Option<Arc<Allocation>>) {
        if had.is_some() && had.as_ref() != self.cluster.devices().allocation(claim) {
            self.device_event(now, Event::DevicesChanged);
        }
    }

    fn device_event(&mut self, now: Mono, event: Event) {
        self.queue.event(now, event, &self.scheduler);
    }
}

#[cfg(test)]
mod tests;
