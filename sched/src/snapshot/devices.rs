//! The DRA state of a snapshot: claims and their real and assumed allocations.

use super::{Change, Snapshot, classes::Classes, inventory::Inventory};
use crate::{
    ClaimRef, NodeId, NodeInfo, PodInfo, PodUid,
    device_types::{
        AllocatedDevice, Allocation, DeviceClaim, DeviceId, DeviceSlice, PodClaim, Quantities,
        Selectors,
    },
};
use luthier_env::{HashMap, WallTime};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The cluster's devices, device classes and ResourceClaims. Modify them through the [`Snapshot`].
#[derive(Clone, Debug, Default)]
pub struct Devices {
    pub(crate) inventory: Arc<Inventory>,
    classes: Classes,
    /// The claims, keyed by namespace and name.
    claims: HashMap<(Arc<str>, Arc<str>), Entry>,
    /// The claims for extended resources, by owner.
    extended: BTreeMap<PodUid, BTreeSet<ClaimRef>>,
    /// For each device, the number of real or assumed allocations that hold it exclusively.
    in_use: HashMap<DeviceId, usize>,
    shared: HashMap<DeviceId, Shares>,
    reserved: BTreeMap<PodUid, Vec<ClaimRef>>,
}

/// The real and assumed shares of one device.
#[derive(Clone, Debug, Default)]
struct Shares {
    count: usize,
    /// The sums wrap around, so that removing a share always reverts adding it.
    consumed: Quantities,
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
    fn devices(&self) -> impl Iterator<Item = &AllocatedDevice> {
        // Once the assumed allocation is written, its shares must not count twice.
        let real = self.claim.allocation.as_ref();
        let assumed = self.assumed.iter().filter(move |a| Some(*a) != real);
        let devices = real.into_iter().chain(assumed).flat_map(|a| &a.devices);
        devices.filter(|d| !d.admin_access)
    }

    /// Returns the pod whose extended resources the claim provides.
    fn extended_owner(&self) -> Option<&PodUid> {
        self.claim.owner.as_ref().filter(|_| self.claim.extended)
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
        self.classes.selectors.get(name)
    }

    /// Returns the device class that provides an extended resource on nodes that have none of it.
    pub fn class_providing(&self, resource: &str) -> Option<&Arc<str>> {
        self.classes.providing(resource)
    }

    /// Returns the pod's extended resources that a device class provides, each with the class.
    pub(crate) fn extended_resources<'a>(
        &'a self,
        pod: &'a PodInfo,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<str>)> {
        let requested = pod.requests.others.iter().filter(|(_, count)| **count > 0);
        requested.filter_map(move |(name, _)| Some((name, self.class_providing(name)?)))
    }

    /// Returns whether a device class provides one of the pod's extended resources.
    pub(crate) fn provides_for(&self, pod: &PodInfo) -> bool {
        !pod.requests.others.is_empty() && self.extended_resources(pod).next().is_some()
    }

    /// Returns the claims that exist for the pod's extended resources, placeholders included.
    pub(crate) fn extended_claims(&self, pod: &PodInfo) -> Vec<&DeviceClaim> {
        if pod.requests.others.is_empty() {
            return vec![];
        }
        let owned = self.extended.get(&pod.uid).into_iter().flatten();
        let own = owned.filter(|id| id.namespace == pod.namespace);
        own.filter_map(|id| Some(&*self.entry(id)?.claim)).collect()
    }

    /// Returns how many devices of a class a node can access, and how many of them are allocated.
    /// Returns `None` if a selector fails.
    pub(crate) fn count(&self, class: &str, node: &NodeInfo) -> Option<(usize, usize)> {
        let (mut total, mut allocated) = (0, 0);
        for (published, _) in self.inventory.accessible_slices(node) {
            let mut left: Vec<_> = published.devices_on(node).collect();
            for selector in self.class(class)? {
                left = published.select(&**selector, &left).ok()?;
            }
            let slice = &published.slice;
            let ids = left.iter().map(|i| slice.id_of(&slice.devices[*i]));
            allocated += ids.filter(|id| self.is_allocated(id)).count();
            total += left.len();
        }
        Some((total, allocated))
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

    /// Returns the capacities that the shares of a device consume, or `None` if it has no shares.
    pub(crate) fn shares(&self, device: &DeviceId) -> Option<&Quantities> {
        Some(&self.shared.get(device)?.consumed)
    }

    /// Returns whether the device or a share of it is allocated.
    pub(crate) fn is_allocated(&self, device: &DeviceId) -> bool {
        self.is_in_use(device) || self.shared.contains_key(device)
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
            self.free(device);
        }
        if let Some(owner) = entry.extended_owner()
            && let Some(owned) = self.extended.get_mut(owner)
        {
            owned.remove(&entry.claim.id);
            if owned.is_empty() {
                self.extended.remove(owner);
            }
        }
        Some(entry)
    }

    fn put(&mut self, mut entry: Entry) {
        if entry.pods.is_empty() && !entry.pinned {
            if entry.claim.is_placeholder() {
                return;
            }
            entry.assumed = None;
        }
        for device in entry.devices() {
            self.hold(device);
        }
        if let Some(owner) = entry.extended_owner() {
            let owned = self.extended.entry(owner.clone()).or_default();
            owned.insert(entry.claim.id.clone());
        }
        self.claims.insert(key(&entry.claim.id), entry);
    }

    fn hold(&mut self, device: &AllocatedDevice) {
        let Some(share) = &device.share else {
            *self.in_use.entry(device.id.clone()).or_default() += 1;
            return;
        };
        let shares = self.shared.entry(device.id.clone()).or_default();
        shares.count += 1;
        for (name, amount) in share {
            let sum = shares.consumed.entry(name.clone()).or_default();
            *sum = sum.wrapping_add(*amount);
        }
    }

    fn free(&mut self, device: &AllocatedDevice) {
        let Some(share) = &device.share else {
            match self.in_use.get_mut(&device.id) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.in_use.remove(&device.id)),
            }
            return;
        };
        match self.shared.get_mut(&device.id) {
            Some(shares) if shares.count > 1 => {
                shares.count -= 1;
                for (name, amount) in share {
                    let sum = shares.consumed.entry(name.clone()).or_default();
                    *sum = sum.wrapping_sub(*amount);
                }
            }
            _ => drop(self.shared.remove(&device.id)),
        }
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
        let (classes, name) = (&mut self.devices_mut().classes, name.into());
        if let Some(selectors) = selectors {
            classes.selectors.insert(name, selectors);
        } else {
            classes.selectors.remove(&name);
            classes.set_resource(name, None);
        }
    }

    /// Sets the extended resource that a device class provides besides its
    /// [implicit one](crate::devices::IMPLICIT_RESOURCE_PREFIX), with the class's creation time.
    ///
    /// Of several classes for one resource the newest is used, and then the first by name.
    #[doc(alias = "extendedResourceName")]
    pub fn set_extended_resource(
        &mut self,
        class: impl Into<Arc<str>>,
        resource: Option<(Arc<str>, WallTime)>,
    ) {
        let classes = &mut self.devices_mut().classes;
        classes.set_resource(class.into(), resource);
    }

    /// Returns whether a pod on `node` gets an extended resource from a device class.
    pub fn needs_extended_claim(&self, pod: &PodInfo, node: NodeId) -> bool {
        let mut provided = self.devices().extended_resources(pod);
        provided.any(|(resource, _)| self.lacks(resource, node))
    }

    /// Returns whether a node has none of an extended resource, as without a device plugin.
    pub(crate) fn lacks(&self, resource: &str, node: NodeId) -> bool {
        let column = self.other(resource);
        column.is_none_or(|column| column.allocatable[node.index()] <= 0)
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
    ///
    /// One of them may be `placeholder`, which exists only while it is reserved or pinned.
    pub(crate) fn reserve_devices(
        &mut self,
        pod: &PodUid,
        claims: Vec<(ClaimRef, Option<Allocation>)>,
        placeholder: Option<DeviceClaim>,
    ) {
        let devices = self.devices_mut();
        if let Some(claim) = placeholder {
            devices.take(&claim.id);
            devices.put(Entry {
                claim: Arc::new(claim),
                assumed: None,
                pods: BTreeSet::from([pod.clone()]),
                pinned: false,
            });
        }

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
        let extended = self.devices().extended_claims(pod).into_iter();
        let extended: Vec<_> = extended.map(|claim| claim.id.clone()).collect();
        for id in extended {
            self.remove_device_claim(&id);
        }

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
