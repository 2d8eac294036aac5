//! The devices that drivers have published, indexed by pool and by node.

use crate::{
    NodeInfo,
    device::{DeviceSelector, DeviceSlice, NodeSelection},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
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
struct DevicePool {
    /// The slices of all generations, keyed by name.
    slices: BTreeMap<Arc<str>, Arc<CachedSlice>>,
    /// The slices of the highest generation.
    current: Vec<Arc<CachedSlice>>,
    state: PoolState,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PoolState {
    Usable,
    /// The number of known slices differs from the declared number.
    Incomplete,
    /// Two devices have the same name.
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
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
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
}

impl DevicePool {
    /// Returns `None` if there are no slices.
    fn new(slices: BTreeMap<Arc<str>, Arc<CachedSlice>>) -> Option<Self> {
        let generation = slices.values().map(|s| s.slice.generation).max()?;
        let current = slices.values().filter(|s| s.slice.generation == generation);
        let current: Vec<_> = current.cloned().collect();
        let mut names = BTreeSet::new();
        let mut devices = current.iter().flat_map(|s| &s.slice.devices);
        let state = if current.iter().any(|s| s.slice.slices != current.len()) {
            PoolState::Incomplete
        } else if devices.all(|device| names.insert(&device.name)) {
            PoolState::Usable
        } else {
            PoolState::Invalid
        };
        Some(Self {
            slices,
            current,
            state,
        })
    }

    /// Returns the pool's keys in [`Inventory::by_node`].
    fn nodes(&self) -> impl Iterator<Item = Option<Arc<str>>> {
        self.current.iter().map(|s| match &s.slice.reach {
            NodeSelection::Node(name) => Some(name.clone()),
            _ => None,
        })
    }
}

impl Inventory {
    /// Returns the current slices that `node` can access, local ones first, each with the state of
    /// its pool.
    pub(crate) fn accessible_slices(&self, node: &NodeInfo) -> Vec<(&CachedSlice, PoolState)> {
        let mut accessible = vec![];
        for local in [true, false] {
            let pools = self.by_node.get(&local.then(|| node.name.clone()));
            for (_, pool) in pools.into_iter().flatten() {
                let slices = pool.current.iter().filter(|s| match &s.slice.reach {
                    NodeSelection::Node(name) => local && *name == node.name,
                    NodeSelection::Nodes(term) => !local && term.matches(node),
                    NodeSelection::All => !local,
                });
                accessible.extend(slices.map(|s| (&**s, pool.state)));
            }
        }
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
