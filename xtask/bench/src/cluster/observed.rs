//! The state of the cluster as the driver's watches and nodes have seen it.

use super::{
    latencies::Latencies,
    object::Object,
    plan::{Kind, NAMESPACE_PREFIX},
};
use luthier::env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The start of the name of each pod whose binding is timed.
pub(super) const PROBE_PREFIX: &str = "probe-";

/// A change that a watch has seen.
pub(super) enum Change<T = Object> {
    Applied(Box<T>),
    Deleted { uid: String },
}

/// A handle to the one [`Observed`] of a run.
#[derive(Clone, Default)]
pub(super) struct Shared(Arc<Mutex<Observed>>);

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Observed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(super) struct Observed {
    /// The latest generation that was fulfilled, by the workload's name.
    settled_generations: BTreeMap<String, u64>,
    /// The ready endpoints of each EndpointSlice of the load, by UID.
    slices: BTreeMap<String, usize>,
    /// The sum of `slices`.
    pub(super) ready_endpoints: usize,
    /// The UIDs of the namespaces of the load.
    pub(super) namespaces: BTreeSet<String>,
    pub(super) schedulable_nodes: BTreeSet<String>,
    pub(super) not_ready_nodes: BTreeSet<String>,
    /// The nodes that have been NotReady at any time. Each registers as Ready.
    pub(super) ever_not_ready_nodes: BTreeSet<String>,
    /// The pods on all nodes, also those that are terminating, but not those of Jobs.
    pub(super) pods: usize,
    /// The time at which its node first saw each probe pod, by name.
    pub(super) bound_probes: BTreeMap<String, MonotonicTime>,
    /// Whether nodes leave out their periodic status, so that any change of a Node is the system's.
    pub(super) is_node_status_paused: bool,
    /// The requests of the current phase.
    pub(super) latencies: Latencies,
    /// The first error of a background task. It ends the run.
    pub(super) failure: Option<String>,
}

impl Observed {
    pub(super) fn is_settled(&self, workload: &str, generation: u64) -> bool {
        self.settled_generations.get(workload) >= Some(&generation)
    }

    pub(super) fn workload_changed(&mut self, kind: Kind, change: Change) {
        if let Change::Applied(workload) = change
            && workload.is_settled(kind)
        {
            let metadata = workload.metadata;
            self.settled_generations
                .insert(metadata.name, metadata.generation);
        }
    }

    pub(super) fn slice_changed(&mut self, change: Change) {
        let former = match change {
            Change::Applied(slice) if slice.metadata.namespace.starts_with(NAMESPACE_PREFIX) => {
                let ready = slice.ready_endpoints();
                self.ready_endpoints += ready;
                self.slices.insert(slice.metadata.uid, ready)
            }
            Change::Applied(_) => None,
            Change::Deleted { uid } => self.slices.remove(&uid),
        };
        self.ready_endpoints -= former.unwrap_or(0);
    }

    pub(super) fn namespace_changed(&mut self, change: Change) {
        match change {
            Change::Applied(namespace) if namespace.metadata.name.starts_with(NAMESPACE_PREFIX) => {
                self.namespaces.insert(namespace.metadata.uid);
            }
            Change::Applied(_) => {}
            Change::Deleted { uid } => {
                self.namespaces.remove(&uid);
            }
        }
    }

    pub(super) fn node_changed(&mut self, change: Change) {
        let Change::Applied(node) = change else {
            self.failure.get_or_insert("a node was deleted".into());
            return;
        };

        let name = &node.metadata.name;
        if node.is_schedulable() {
            self.schedulable_nodes.insert(name.clone());
        } else {
            self.schedulable_nodes.remove(name);
        }
        if node.is_ready() {
            self.not_ready_nodes.remove(name);
        } else {
            self.not_ready_nodes.insert(name.clone());
            self.ever_not_ready_nodes.insert(name.clone());
        }
    }
}
