//! The devices that drivers have published, by pool and by node.

use crate::{
    NodeInfo,
    devices::{DeviceSelector, DeviceSlice, NodeSelection},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

/// A pool by driver and name.
type PoolKey = (Arc<str>, Arc<str>);

/// A slice caches the answers of so many selectors, and then starts again.
const MOST_SELECTORS: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// By the slice's name.
    pool_of: BTreeMap<Arc<str>, PoolKey>,
    pools: BTreeMap<PoolKey, Arc<DevicePool>>,
    /// Pools with a slice for just this node; under `None` those with a slice for several nodes.
    by_node: BTreeMap<Option<Arc<str>>, BTreeMap<PoolKey, Arc<DevicePool>>>,
}

#[derive(Debug)]
struct DevicePool {
    /// Of all generations, by name.
    slices: BTreeMap<Arc<str>, Arc<Published>>,
    /// Of the highest generation.
    current: Vec<Arc<Published>>,
    state: PoolState,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PoolState {
    Usable,
    /// It has not as many slices as it says.
    Incomplete,
    /// Two of its devices have one name.
    Invalid,
}

/// A slice, and what selectors have said of its devices. Forks share it.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) slice: DeviceSlice,
    answers: Mutex<BTreeMap<Arc<str>, Vec<Option<bool>>>>,
}

impl Published {
    /// Those of `devices`, by index, that `selector` chooses.
    pub(crate) fn select(
        &self,
        selector: &dyn DeviceSelector,
        devices: &[usize],
    ) -> Result<Vec<usize>, String> {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        if answers.len() >= MOST_SELECTORS && !answers.contains_key(selector.key()) {
            answers.clear();
        }
        let known = answers.entry(selector.key().clone());
        let known = known.or_insert_with(|| vec![None; self.slice.devices.len()]);
        let mut chosen = vec![];
        for &i in devices {
            if known[i].is_none() {
                known[i] = Some(selector.matches(&self.slice.driver, &self.slice.devices[i])?);
            }
            if known[i] == Some(true) {
                chosen.push(i);
            }
        }
        Ok(chosen)
    }
}

impl DevicePool {
    /// `None` without a slice.
    fn new(slices: BTreeMap<Arc<str>, Arc<Published>>) -> Option<Self> {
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

    /// Its keys in [`Inventory::by_node`].
    fn nodes(&self) -> impl Iterator<Item = Option<Arc<str>>> {
        self.current.iter().map(|s| match &s.slice.reach {
            NodeSelection::Node(name) => Some(name.clone()),
            _ => None,
        })
    }
}

impl Inventory {
    /// The current slices that a node reaches, its own first, each with the state of its pool.
    pub(crate) fn reached_by(&self, node: &NodeInfo) -> Vec<(&Published, PoolState)> {
        let mut reached = vec![];
        for own in [true, false] {
            let pools = self.by_node.get(&own.then(|| node.name.clone()));
            for (_, pool) in pools.into_iter().flatten() {
                let here = pool.current.iter().filter(|s| match &s.slice.reach {
                    NodeSelection::Node(name) => own && *name == node.name,
                    NodeSelection::Nodes(term) => !own && term.matches(node),
                    NodeSelection::All => !own,
                });
                reached.extend(here.map(|s| (&**s, pool.state)));
            }
        }
        reached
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
            let answers = Mutex::default();
            slices.insert(name, Arc::new(Published { slice, answers }));
            self.put_pool(key, slices);
        }
    }

    fn take_pool(&mut self, key: &PoolKey) -> BTreeMap<Arc<str>, Arc<Published>> {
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

    fn put_pool(&mut self, key: PoolKey, slices: BTreeMap<Arc<str>, Arc<Published>>) {
        if let Some(pool) = DevicePool::new(slices).map(Arc::new) {
            for node in pool.nodes() {
                let pools = self.by_node.entry(node).or_default();
                pools.insert(key.clone(), pool.clone());
            }
            self.pools.insert(key, pool);
        }
    }
}
