//! The faults of a history.

use luthier::{
    env::lock,
    env::{Env, MonotonicTime},
    sim::Network,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// A fault that lasts for some time. Numbers are masters, strings are clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The client cannot reach any API server.
    Partition(String),
    /// Some of the client's requests and responses are lost.
    Loss(String),
    /// The client's watches of one resource deliver nothing.
    StaleWatch(String, String),
    StorePartition(usize),
    /// Some transactions end as indeterminate, half of them after they committed.
    StoreLoss(usize),
    /// The API server's cache falls behind the store.
    StaleStoreWatch(usize),
}

/// The end time of each fault. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    env: Env,
    ends: Arc<Mutex<BTreeMap<Fault, MonotonicTime>>>,
}

impl Faults {
    pub(crate) fn new(env: Env) -> Self {
        Self {
            env,
            ends: Arc::default(),
        }
    }

    pub(crate) fn is_active(&self, fault: &Fault) -> bool {
        self.end_of(fault).is_some()
    }

    /// Waits until `fault` is not active.
    pub(crate) async fn ended(&self, fault: &Fault) {
        while let Some(end) = self.end_of(fault) {
            self.env.sleep_until(end).await;
        }
    }

    fn end_of(&self, fault: &Fault) -> Option<MonotonicTime> {
        let end = lock(&self.ends).get(fault).copied();
        end.filter(|end| *end > self.env.now())
    }

    /// Activates `fault` until `end`, and mirrors it in the network if it is a fault of a link.
    pub(crate) fn begin(&self, network: Network, fault: Fault, end: MonotonicTime) {
        let end = self.end_of(&fault).map_or(end, |earlier| earlier.max(end));
        lock(&self.ends).insert(fault.clone(), end);
        let (Fault::Partition(client) | Fault::Loss(client)) = fault.clone() else {
            return;
        };
        let is_partition = matches!(fault, Fault::Partition(_));
        let set = move |active: bool| {
            for (from, to) in [(&*client, API), (API, &*client)] {
                network.set(from, to, |link| {
                    if is_partition {
                        link.cut = active;
                    } else {
                        link.loss = if active { 0.4 } else { 0.0 };
                    }
                });
            }
        };
        set(true);
        let this = self.clone();
        let heal = async move {
            this.ended(&fault).await;
            set(false);
        };
        self.env.spawn("heal", heal).detach();
    }
}

/// The name of the API servers' side of every link in the network.
pub(crate) const API: &str = "api";
