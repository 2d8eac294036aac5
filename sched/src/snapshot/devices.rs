use super::{Change, Snapshot, inventory::Inventory};
use crate::{
    ClaimRef, PodInfo, PodUid,
    devices::{Allocation, DeviceClaim, DeviceId, DeviceSlice, PodClaim, Selectors},
};
use luthier_env::HashMap;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The cluster's devices and the claims to them: read here, changed through the [`Snapshot`].
#[derive(Clone, Debug, Default)]
pub struct Devices {
    pub(crate) inventory: Arc<Inventory>,
    classes: BTreeMap<Arc<str>, Selectors>,
    /// By namespace and name.
    claims: HashMap<(Arc<str>, Arc<str>), Entry>,
    /// In how many allocations a device is, real or assumed.
    in_use: HashMap<DeviceId, usize>,
    reserved: BTreeMap<PodUid, Vec<ClaimRef>>,
}

#[derive(Clone, Debug)]
struct Entry {
    claim: Arc<DeviceClaim>,
    /// Invariant: its devices are in use for as long as somebody may still write it, whatever the claim says meanwhile.
    assumed: Option<Arc<Allocation>>,
    /// Placed with this claim, and not yet seen on their nodes.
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
    /// A claim, as it was last told.
    pub fn claim(&self, namespace: &Arc<str>, name: &Arc<str>) -> Option<&Arc<DeviceClaim>> {
        Some(&self.claims.get(&(namespace.clone(), name.clone()))?.claim)
    }

    /// The selectors of a class.
    pub fn class(&self, name: &str) -> Option<&Selectors> {
        self.classes.get(name)
    }

    /// What a claim has, or else what has been decided for it.
    pub fn allocation(&self, claim: &ClaimRef) -> Option<&Arc<Allocation>> {
        let entry = self.entry(claim)?;
        entry.claim.allocation.as_ref().or(entry.assumed.as_ref())
    }

    /// Whether a claim has the device for itself, or is about to.
    pub fn is_in_use(&self, device: &DeviceId) -> bool {
        self.in_use.contains_key(device)
    }

    /// The claims that were reserved for a pod when it was placed: all of its claims, each once. `None`: they could not be, or it has none.
    pub fn reserved(&self, pod: &PodUid) -> Option<&[ClaimRef]> {
        self.reserved.get(pod).map(|claims| &claims[..])
    }

    /// The pods that use a claim, or are about to.
    pub(crate) fn consumers(&self, claim: &ClaimRef) -> BTreeSet<&PodUid> {
        let entry = self.entry(claim).into_iter();
        entry
            .flat_map(|e| e.claim.reserved_for.iter().chain(&e.pods))
            .collect()
    }

    fn entry(&self, id: &ClaimRef) -> Option<&Entry> {
        self.claims.get(&key(id)).filter(|e| e.claim.id == *id)
    }

    /// Takes out whichever claim has this name.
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
    /// The cluster's devices and the claims to them.
    pub fn devices(&self) -> &Devices {
        &self.state.devices
    }

    fn devices_mut(&mut self) -> &mut Devices {
        self.changed(Change::Others);
        Arc::make_mut(&mut self.state.devices)
    }

    /// Says what a slice is like, under a name of the caller's, or that it is gone.
    pub fn set_device_slice(&mut self, name: impl Into<Arc<str>>, slice: Option<DeviceSlice>) {
        Arc::make_mut(&mut self.devices_mut().inventory).set(name.into(), slice);
    }

    /// Says which devices are of a class, or that the class is gone.
    pub fn set_device_class(&mut self, name: impl Into<Arc<str>>, selectors: Option<Selectors>) {
        let classes = &mut self.devices_mut().classes;
        match selectors {
            Some(selectors) => classes.insert(name.into(), selectors),
            None => classes.remove(&name.into()),
        };
    }

    /// Says what a claim is like. It replaces an earlier claim of its name.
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

    /// Says that there is no longer a claim of this name.
    pub fn remove_device_claim(&mut self, claim: &ClaimRef) {
        self.devices_mut().take(claim);
    }

    /// While a claim is pinned, what was decided for it stays even if its pods are released. For the time between writing an allocation and
    /// seeing it in the claim.
    pub fn pin_allocation(&mut self, claim: &ClaimRef, pinned: bool) {
        self.devices_mut().edit(claim, |e| e.pinned = pinned);
    }

    /// Reserves claims for a pod; each that has no allocation comes with one.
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

    /// Takes [`reserve_devices`](Self::reserve_devices) back.
    pub(crate) fn unreserve_devices(&mut self, pod: &PodUid) {
        if self.devices().reserved.contains_key(pod) {
            let devices = self.devices_mut();
            for id in devices.reserved.remove(pod).into_iter().flatten() {
                devices.edit(&id, |entry| entry.pods.retain(|p| p != pod));
            }
        }
    }

    /// Does what the cluster does when a pod has ended: claims that it was the last to use lose their devices.
    pub(crate) fn vacate_devices(&mut self, pod: &PodInfo) {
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
