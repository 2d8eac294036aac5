//! The amounts that the allocation of a device takes from its capacities and its pool's counters.
//!
//! Source: `checkAvailableCounters` and `CmpRequestOverCapacity` in
//! `k8s.io/dynamic-resource-allocation/structured`.

use crate::{
    device_types::{Device, DeviceSlice, Quantities, Subrequest, each_counter},
    snapshot::{devices::Devices, inventory::DevicePool},
};
use std::{collections::BTreeMap, ptr};

/// The address of a pool with a counter set and a counter, or of a device with a capacity.
pub(crate) type Account<'a> = (*const (), &'a str, &'a str);

pub(crate) struct Charge<'a> {
    pub(crate) account: Account<'a>,
    pub(crate) amount: i128,
    /// The amount that the allocations of other pods leave in the account.
    pub(crate) free: i128,
}

/// The counters that existing allocations leave, for the pools that have been looked at.
#[derive(Default)]
pub(crate) struct FreeCounters<'a>(BTreeMap<*const DevicePool, BTreeMap<(&'a str, &'a str), i128>>);

impl<'a> FreeCounters<'a> {
    /// Returns the charges to a pool's counters for a device, or `None` if one has too little left.
    pub(crate) fn charges(
        &mut self,
        devices: &Devices,
        pool: &'a DevicePool,
        slice: &DeviceSlice,
        device: &'a Device,
    ) -> Option<Vec<Charge<'a>>> {
        // Only the first share of a device consumes its counters.
        if device.counters.is_empty()
            || (device.shareable && devices.shares(&slice.id_of(device)).is_some())
        {
            return Some(vec![]);
        }

        let address = ptr::from_ref(pool);
        let left = self.0.entry(address);
        let left = left.or_insert_with(|| free_counters(devices, pool));
        let charges = each_counter(&device.counters).map(|((set, name), amount)| {
            let free = *left.get(&(set, name))?;
            (amount <= free).then_some(Charge {
                account: (address.cast(), set, name),
                amount,
                free,
            })
        });
        charges.collect()
    }
}

/// Subtracts the allocated devices of all nodes from a pool's counters.
fn free_counters<'a>(
    devices: &Devices,
    pool: &'a DevicePool,
) -> BTreeMap<(&'a str, &'a str), i128> {
    let mut free: BTreeMap<_, _> = each_counter(&pool.counters).collect();
    for slice in pool.current_slices() {
        let consuming = slice.devices.iter().filter(|d| !d.counters.is_empty());
        for device in consuming.filter(|d| devices.is_allocated(&slice.id_of(d))) {
            for (counter, amount) in each_counter(&device.counters) {
                if let Some(left) = free.get_mut(&counter) {
                    *left = left.saturating_sub(amount);
                }
            }
        }
    }
    free
}

/// Returns the charges to a device's capacities for a request, or `None` if it cannot provide them.
pub(crate) fn capacity_charges<'a>(
    devices: &Devices,
    subrequest: &Subrequest,
    slice: &DeviceSlice,
    device: &'a Device,
) -> Option<Vec<Charge<'a>>> {
    let requested = &subrequest.capacity;
    if !device.shareable && requested.is_empty() {
        return Some(vec![]);
    }
    if !requested.keys().all(|n| device.consumable.contains_key(n)) {
        return None;
    }

    let shares = devices.shares(&slice.id_of(device));
    let mut charges = vec![];
    for (name, capacity) in &device.consumable {
        let amount = capacity.consumed(requested.get(name).copied())?;
        let taken = shares.and_then(|shares| shares.get(name)).copied();
        let free = capacity.value.saturating_sub(taken.unwrap_or(0));
        if amount > free {
            return None;
        }
        // For an exclusive device, the request only states a minimum.
        if device.shareable {
            charges.push(Charge {
                account: (ptr::from_ref(device).cast(), "", &**name),
                amount,
                free,
            });
        }
    }
    Some(charges)
}

/// Returns the capacities that a request consumes of a device, or `None` if it is not shareable.
pub(crate) fn share(subrequest: &Subrequest, device: &Device) -> Option<Quantities> {
    let consumed = device.consumable.iter().filter_map(|(name, capacity)| {
        let amount = capacity.consumed(subrequest.capacity.get(name).copied())?;
        Some((name.clone(), amount))
    });
    device.shareable.then(|| consumed.collect())
}
