//! Nodes and taints.

use crate::{LabelMap, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The index of a node in the columns of a [`Snapshot`](crate::Snapshot).
///
/// IDs are dense. An ID is reused once its node is removed and no pod refers to it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

impl NodeId {
    /// Returns the ID as a column index.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The properties of a node that affect scheduling.
///
/// ```
/// use luthier_sched::{NodeInfo, Resources};
///
/// let node = NodeInfo::new("worker-1")
///     .with_allocatable(Resources::new(4_000, 16 << 30))
///     .with_label("topology.kubernetes.io/zone", "a");
/// assert_eq!(node.allocatable.pods, 110);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The node's name, unique in the cluster.
    pub name: Arc<str>,
    /// The labels that selectors match.
    pub labels: LabelMap,
    /// The annotations, for custom plugins. No built-in plugin reads them.
    pub annotations: LabelMap,
    /// The taints, which repel pods that do not tolerate them.
    pub taints: Vec<Taint>,
    /// Whether the node is cordoned and accepts no new pods.
    pub unschedulable: bool,
    /// The resources available to pods.
    pub allocatable: Resources,
    /// The size in bytes of each image on the node, under each of the image's names.
    pub images: BTreeMap<Arc<str>, i64>,
    /// The maximum number of attached volumes per CSI driver. Other drivers have no limit.
    pub attach_limits: BTreeMap<Arc<str>, i64>,
    /// The optional features that the node's kubelet declares.
    #[doc(alias = "declaredFeatures")]
    pub features: BTreeSet<Arc<str>>,
}

impl NodeInfo {
    /// Creates a node without allocatable resources.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Sets the allocatable resources.
    pub fn with_allocatable(mut self, allocatable: Resources) -> Self {
        self.allocatable = allocatable;
        self
    }

    /// Adds a label.
    pub fn with_label(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.labels.insert(key, value);
        self
    }

    /// Adds an annotation.
    pub fn with_annotation(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.annotations.insert(key, value);
        self
    }

    /// Adds a taint.
    pub fn with_taint(mut self, taint: Taint) -> Self {
        self.taints.push(taint);
        self
    }

    /// Adds an image of `size` bytes.
    pub fn with_image(mut self, name: impl Into<Arc<str>>, size: i64) -> Self {
        self.images.insert(name.into(), size);
        self
    }

    /// Sets the maximum number of volumes that `driver` can attach.
    pub fn with_attach_limit(mut self, driver: impl Into<Arc<str>>, volumes: i64) -> Self {
        self.attach_limits.insert(driver.into(), volumes);
        self
    }

    /// Adds a declared feature.
    pub fn with_feature(mut self, feature: impl Into<Arc<str>>) -> Self {
        self.features.insert(feature.into());
        self
    }

    /// Sets whether the node is cordoned.
    pub fn with_unschedulable(mut self, unschedulable: bool) -> Self {
        self.unschedulable = unschedulable;
        self
    }
}

/// A node taint, which repels pods that do not tolerate it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Taint {
    /// The taint's key.
    pub key: Arc<str>,
    /// The taint's value, which may be empty.
    pub value: Arc<str>,
    /// The effect on pods that do not tolerate the taint.
    pub effect: TaintEffect,
}

impl Taint {
    /// Creates a taint.
    pub fn new(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>, effect: TaintEffect) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            effect,
        }
    }
}

/// The effect of a taint on pods that do not tolerate it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TaintEffect {
    /// New pods are not scheduled on the node.
    NoSchedule,
    /// New pods are scheduled on the node only if there is no better one.
    PreferNoSchedule,
    /// New pods are not scheduled on the node, and running pods are evicted.
    NoExecute,
}
