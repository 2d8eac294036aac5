//! The DRA state of a snapshot: claims and their real and assumed allocations.

use super::{Change, Snapshot, inventory::Inventory};
use crate::{
    ClaimRef, PodInfo, PodUid,
    device::{Allocation, DeviceClaim, DeviceId, DeviceSlice, PodClaim, Selectors},
};
use luthier_env::HashMap;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The cluster's devices, device classes and ResourceClaims. Modify them through the [`Snapshot`].
#[derive(Clone, Debug, Default)]
pub struct Devices {
    pub(crate) inventory: Arc<Inventory>,
    classes: BTreeMap<Arc<str>, Selectors>,
    /// The claims, keyed by namespace and name.
    claims: HashMap<(Arc<str>, Arc<str>), Entry>,
    /// For each device, the number of real or assumed allocations that contain it.
    in_use: HashMap<DeviceId, usize>,
    reserved: BTreeMap<PodUid, Vec<ClaimRef>>,
}

#[derive(Clone, Debug)]
struct Entry {
    claim: Arc<DeviceClaim>,
    /// The allocation chosen in Reserve. Its devices stay in use for as long as it may still be
    /// written, even if the claim is updated meanwhile.
    assumed: Option<Arc<Allocation>>,
    /// The pods that reserved this claim and have not been observed as bound yet.
    pods: BTreeSet<PodUid>,
    pinned: bool,
}

impl Entry {
    fn devices(&self) -> impl Iterator<Item = &DeviceId> {
        let allocations = self.claim.allocation.iter().chain(&self.assumed);
        let devices = allocations.flat_map(|a| &a.devices);
        devices.filter(|d| !d.admin_access).map(|d| &d.id)
    }
}

fn key(id: &ClaimRef) -> (Arc<str>, Arc<str>) {
    (id.namespace.clone(), id.name.clone())
}

impl Devices {
    /// Returns the latest version of a claim.
    pub fn claim(&self, namespace: &Arc<str>, name: &Arc<str>) -> Option<&Arc<DeviceClaim>> {
        Some(&self.claims.get(&(namespace.clone(), name.clone()))?.claim)
    }

    /// Returns the selectors of a device class.
    pub fn class(&self, name: &str) -> Option<&Selectors> {
        self.classes.get(name)
    }

    /// Returns a claim's allocation, or else its assumed allocation.
    pub fn allocation(&self, claim: &ClaimRef) -> Option<&Arc<Allocation>> {
        let entry = self.entry(claim)?;
        entry.claim.allocation.as_ref().or(entry.assumed.as_ref())
    }

    /// Returns whether a real or assumed allocation holds the device exclusively.
    pub fn is_in_use(&self, device: &DeviceId) -> bool {
        self.in_use.contains_key(device)
    }

    /// Returns the pod's claims, without duplicates, as reserved when it was placed. Returns `None`
    /// if it has no claims or they could not be reserved.
    pub fn reserved(&self, pod: &PodUid) -> Option<&[ClaimRef]> {
        self.reserved.get(pod).map(|claims| &claims[..])
    }

    /// Returns the pods for which a claim is reserved or assumed to be reserved.
    pub(crate) fn consumers(&self, claim: &ClaimRef) -> BTreeSet<&PodUid> {
        let entry = self.entry(claim).into_iter();
        entry
            .flat_map(|e| e.claim.reserved_for.iter().chain(&e.pods))
            .collect()
    }

    fn entry(&self, id: &ClaimRef) -> Option<&Entry> {
        self.claims.get(&key(id)).filter(|e| e.claim.id == *id)
    }

    /// Removes the claim with this name, regardless of its UID.
    fn take(&mut self, id: &ClaimRef) -> Option<Entry> {
        let entry = self.claims.remove(&key(id))?;
        for device in entry.devices() {
            match self.in_use.get_mut(device) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.in_use.remove(device)),
            }
        }
        Some(entry)
    }

    fn put(&mut self, mut entry: Entry) {
        if entry.pods.is_empty() && !entry.pinned {
            entry.assumed = None;
        }
        for device in entry.devices() {
            *self.in_use.entry(device.clone()).or_default() += 1;
        }
        self.claims.insert(key(&entry.claim.id), entry);
    }

    fn edit(&mut self, id: &ClaimRef, change: impl FnOnce(&mut Entry)) {
        if self.entry(id).is_some()
            && let Some(mut entry) = self.take(id)
        {
            change(&mut entry);
            self.put(entry);
        }
    }
}

impl Snapshot {
    /// Returns the cluster's devices and ResourceClaims.
    pub fn devices(&self) -> &Devices {
        &self.state.devices
    }

    fn devices_mut(&mut self) -> &mut Devices {
        self.record_change(Change::Others);
        Arc::make_mut(&mut self.state.devices)
    }

    /// Sets or removes a ResourceSlice, under a name that the caller chooses.
    pub fn set_device_slice(&mut self, name: impl Into<Arc<str>>, slice: Option<DeviceSlice>) {
        Arc::make_mut(&mut self.devices_mut().inventory).set(name.into(), slice);
    }

    /// Sets the selectors of a device class, or removes the class if `selectors` is `None`.
    pub fn set_device_class(&mut self, name: impl Into<Arc<str>>, selectors: Option<Selectors>) {
        let classes = &mut self.devices_mut().classes;
        match selectors {
            Some(selectors) => classes.insert(name.into(), selectors),
            None => classes.remove(&name.into()),
        };
    }

    /// Adds or updates a ResourceClaim. It replaces an earlier claim with the same name.
    pub fn set_device_claim(&mut self, claim: DeviceClaim) {
        let (devices, claim) = (self.devices_mut(), Arc::new(claim));
        let entry = match devices.take(&claim.id) {
            Some(old) if old.claim.id == claim.id => Entry { claim, ..old },
            _ => Entry {
                claim,
                assumed: None,
                pods: BTreeSet::new(),
                pinned: false,
            },
        };
        devices.put(entry);
    }

    /// Removes the ResourceClaim with this name.
    pub fn remove_device_claim(&mut self, claim: &ClaimRef) {
        self.devices_mut().take(claim);
    }

    /// Pins or unpins a claim's assumed allocation. A pinned allocation is kept even if its pods
    /// are released. Pin it from writing the allocation until it is observed in the claim.
    pub fn pin_allocation(&mut self, claim: &ClaimRef, pinned: bool) {
        self.devices_mut().edit(claim, |e| e.pinned = pinned);
    }

    /// Reserves claims for a pod. Each unallocated claim comes with the allocation to assume.
    pub(crate) fn reserve_devices(
        &mut self,
        pod: &PodUid,
        claims: Vec<(ClaimRef, Option<Allocation>)>,
    ) {
        let devices = self.devices_mut();
        let ids = claims.iter().map(|(id, _)| id.clone()).collect();
        devices.reserved.insert(pod.clone(), ids);
        for (id, allocation) in claims {
            devices.edit(&id, |entry| {
                entry.pods.insert(pod.clone());
                entry.assumed = allocation.map(Arc::new).or(entry.assumed.take());
            });
        }
    }

    /// Reverts [`reserve_devices`](Self::reserve_devices).
    pub(crate) fn unreserve_devices(&mut self, pod: &PodUid) {
        if self.devices().reserved.contains_key(pod) {
            let devices = self.devices_mut();
            for id in devices.reserved.remove(pod).into_iter().flatten() {
                devices.edit(&id, |entry| entry.pods.retain(|p| p != pod));
            }
        }
    }

    /// Simulates the cleanup after a pod terminates: deallocates the claims of which it was the
    /// last consumer.
    pub(crate) fn deallocate_devices(&mut self, pod: &PodInfo) {
        self.unreserve_devices(&pod.uid);
        for name in pod.device_claims.iter().filter_map(PodClaim::name) {
            let Some(claim) = self.devices().claim(&pod.namespace, name).cloned() else {
                continue;
            };
            self.devices_mut().edit(&claim.id, |entry| {
                let claim = Arc::make_mut(&mut entry.claim);
                claim.reserved_for.retain(|uid| *uid != pod.uid);
                if claim.reserved_for.is_empty() && entry.pods.is_empty() {
                    claim.allocation = None;
                }
            });
        }
    }
}
