//! Resource amounts.

use std::{collections::BTreeMap, sync::Arc};

/// A set of resource amounts: a node's allocatable resources or a pod's requests.
///
/// ```
/// let resources = luthier_sched::Resources::new(2_000, 4 << 30).with("example.com/gpu", 1);
/// assert_eq!(resources.others["example.com/gpu"], 1);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// CPU in millicores.
    pub cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Local ephemeral storage in bytes.
    pub ephemeral_storage: i64,
    /// The maximum number of pods on a node. Ignored in requests.
    pub pods: i64,
    /// Other resources by name, such as extended resources and huge pages (in bytes).
    #[doc(alias = "scalar_resources")]
    pub others: BTreeMap<Arc<str>, i64>,
}

impl Resources {
    /// Creates amounts of `cpu` millicores and `memory` bytes, with a capacity of 110 pods.
    pub fn new(cpu: i64, memory: i64) -> Self {
        Self {
            cpu,
            memory,
            pods: 110,
            ..Self::default()
        }
    }

    /// Sets the maximum number of pods on a node.
    pub fn with_pods(mut self, pods: i64) -> Self {
        self.pods = pods;
        self
    }

    /// Sets the ephemeral storage in bytes.
    pub fn with_ephemeral_storage(mut self, bytes: i64) -> Self {
        self.ephemeral_storage = bytes;
        self
    }

    /// Sets the amount of any other resource.
    pub fn with(mut self, name: impl Into<Arc<str>>, amount: i64) -> Self {
        self.others.insert(name.into(), amount);
        self
    }
}
