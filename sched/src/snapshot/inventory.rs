//! The devices that drivers have published, indexed by pool and by node.
//!
//! Source: `GatherPools` in `k8s.io/dynamic-resource-allocation/structured`.

use crate::{
    NodeInfo,
    device_types::{CounterSets, Device, DeviceSelector, DeviceSlice, NodeSelection},
};
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// A pool's driver and name.
type PoolKey = (Arc<str>, Arc<str>);

/// The maximum number of selectors whose results a slice caches. The cache is cleared when it is
/// full.
const MAX_CACHED_SELECTORS: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The pool of each slice, keyed by slice name.
    pool_of: BTreeMap<Arc<str>, PoolKey>,
    pools: BTreeMap<PoolKey, Arc<DevicePool>>,
    /// The pools that have a slice local to each node. `None` holds the pools with multi-node
    /// slices.
    by_node: BTreeMap<Option<Arc<str>>, BTreeMap<PoolKey, Arc<DevicePool>>>,
}

#[derive(Debug)]
pub(crate) struct DevicePool {
    /// The slices of all generations, keyed by name.
    slices: BTreeMap<Arc<str>, Arc<CachedSlice>>,
    /// The slices of the highest generation.
    current: Vec<Arc<CachedSlice>>,
    pub(crate) state: PoolState,
    /// The counters of the current slices.
    pub(crate) counters: CounterSets,
    has_binding_conditions: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PoolState {
    Usable,
    /// The number of known slices differs from the declared number.
    Incomplete,
    /// Two devices or counter sets have the same name, or a device consumes an unknown counter.
    Invalid,
}

/// A slice with its cached selector results. Forks share it.
#[derive(Debug)]
pub(crate) struct CachedSlice {
    pub(crate) slice: DeviceSlice,
    results: Mutex<BTreeMap<Arc<str>, Vec<Option<bool>>>>,
}

impl CachedSlice {
    /// Returns the indexes in `devices` of the devices that match `selector`.
    pub(crate) fn select(
        &self,
        selector: &dyn DeviceSelector,
        devices: &[usize],
    ) -> Result<Vec<usize>, String> {
        let mut results = lock(&self.results);
        if results.len() >= MAX_CACHED_SELECTORS && !results.contains_key(selector.key()) {
            results.clear();
        }
        let cached = results.entry(selector.key().clone());
        let cached = cached.or_insert_with(|| vec![None; self.slice.devices.len()]);
        let mut matching = vec![];
        for &i in devices {
            if cached[i].is_none() {
                cached[i] = Some(selector.matches(&self.slice.driver, &self.slice.devices[i])?);
            }
            if cached[i] == Some(true) {
                matching.push(i);
            }
        }
        Ok(matching)
    }

    /// Returns the indexes of the devices that `node` can access, given that it can access some.
    pub(crate) fn devices_on<'a>(&'a self, node: &'a NodeInfo) -> impl Iterator<Item = usize> {
        let is_uniform = self.slice.reach != NodeSelection::PerDevice;
        (0..self.slice.devices.len()).filter(move |i| {
            let reach = self.slice.devices[*i].reach.as_ref();
            is_uniform || reach.is_some_and(|reach| reach.includes(node))
        })
    }

    /// Returns the node selection of the slice, or that of each device.
    fn selections(&self) -> impl Iterator<Item = &NodeSelection> {
        let (own, devices) = match &self.slice.reach {
            NodeSelection::PerDevice => (None, &self.slice.devices[..]),
            own => (Some(own), &[][..]),
        };
        devices.iter().filter_map(|d| d.reach.as_ref()).chain(own)
    }

    /// Returns whether the slice has a device that is local to `node`, or `None` if the node can
    /// access none.
    fn is_local_to(&self, node: &NodeInfo) -> Option<bool> {
        let matching = self.selections().filter(|reach| reach.includes(node));
        matching.map(|r| matches!(r, NodeSelection::Node(_))).max()
    }
}

impl DevicePool {
    /// Returns `None` if there are no slices.
    fn new(slices: BTreeMap<Arc<str>, Arc<CachedSlice>>) -> Option<Self> {
        let generation = slices.values().map(|s| s.slice.generation).max()?;
        let current = slices.values().filter(|s| s.slice.generation == generation);
        let current: Vec<_> = current.cloned().collect();

        let mut counters = CounterSets::new();
        let mut sets = current.iter().flat_map(|s| &s.slice.counters);
        let are_sets_unique =
            sets.all(|(set, all)| counters.insert(set.clone(), all.clone()).is_none());
        let devices = || current.iter().flat_map(|s| &s.slice.devices);
        let mut names = BTreeSet::new();
        let state = if current.iter().any(|s| s.slice.slices != current.len()) {
            PoolState::Incomplete
        } else if are_sets_unique
            && devices().all(|d| names.insert(&d.name) && has_counters(&counters, d))
        {
            PoolState::Usable
        } else {
            PoolState::Invalid
        };
        let has_binding_conditions = devices().any(|d| !d.binding.required.is_empty());

        Some(Self {
            slices,
            current,
            state,
            counters,
            has_binding_conditions,
        })
    }

    pub(crate) fn current_slices(&self) -> impl Iterator<Item = &DeviceSlice> {
        self.current.iter().map(|s| &s.slice)
    }

    /// Returns the pool's keys in [`Inventory::by_node`].
    fn nodes(&self) -> BTreeSet<Option<Arc<str>>> {
        let selections = self.current.iter().flat_map(|s| s.selections());
        let keys = selections.map(|reach| match reach {
            NodeSelection::Node(name) => Some(name.clone()),
            _ => None,
        });
        keys.collect()
    }
}

/// Returns whether `counters` has all that a device consumes.
fn has_counters(counters: &CounterSets, device: &Device) -> bool {
    device.counters.iter().all(|(set, consumed)| {
        let known = counters.get(set);
        known.is_some_and(|known| consumed.keys().all(|name| known.contains_key(name)))
    })
}

impl Inventory {
    /// Returns the current slices that `node` can access, each with its pool. Local ones come
    /// first, but pools with binding conditions last.
    pub(crate) fn accessible_slices(&self, node: &NodeInfo) -> Vec<(&CachedSlice, &DevicePool)> {
        let mut accessible = vec![];
        for local in [true, false] {
            let pools = self.by_node.get(&local.then(|| node.name.clone()));
            for (_, pool) in pools.into_iter().flatten() {
                let slices = pool.current.iter();
                let slices = slices.filter(|s| s.is_local_to(node) == Some(local));
                accessible.extend(slices.map(|s| (&**s, &**pool)));
            }
        }
        accessible.sort_by_key(|(_, pool)| pool.has_binding_conditions);
        accessible
    }

    pub(super) fn set(&mut self, name: Arc<str>, slice: Option<DeviceSlice>) {
        if let Some(key) = self.pool_of.remove(&name) {
            let mut slices = self.take_pool(&key);
            slices.remove(&name);
            self.put_pool(key, slices);
        }
        if let Some(slice) = slice {
            let key = (slice.driver.clone(), slice.pool.clone());
            self.pool_of.insert(name.clone(), key.clone());
            let mut slices = self.take_pool(&key);
            let results = Mutex::default();
            slices.insert(name, Arc::new(CachedSlice { slice, results }));
            self.put_pool(key, slices);
        }
    }

    fn take_pool(&mut self, key: &PoolKey) -> BTreeMap<Arc<str>, Arc<CachedSlice>> {
        let Some(pool) = self.pools.remove(key) else {
            return BTreeMap::new();
        };
        for node in pool.nodes() {
            let pools = self.by_node.entry(node.clone()).or_default();
            pools.remove(key);
            if pools.is_empty() {
                self.by_node.remove(&node);
            }
        }
        pool.slices.clone()
    }

    fn put_pool(&mut self, key: PoolKey, slices: BTreeMap<Arc<str>, Arc<CachedSlice>>) {
        if let Some(pool) = DevicePool::new(slices).map(Arc::new) {
            for node in pool.nodes() {
                let pools = self.by_node.entry(node).or_default();
                pools.insert(key.clone(), pool.clone());
            }
            self.pools.insert(key, pool);
        }
    }
}
