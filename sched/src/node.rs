use crate::{LabelMap, Resources};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A node's place in the columns of one [`Snapshot`](crate::Snapshot). Dense, and used again when a node is gone for good.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

impl NodeId {
    /// As an index into a column.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Its name, unique in the cluster.
    pub name: Arc<str>,
    /// Labels that selectors look at.
    pub labels: LabelMap,
    /// What keeps pods away that do not tolerate it.
    pub taints: Vec<Taint>,
    /// Cordoned: takes no new pods.
    pub unschedulable: bool,
    /// What it has for pods.
    pub allocatable: Resources,
    /// The images that it has, by each of their names, and their sizes in bytes.
    pub images: BTreeMap<Arc<str>, i64>,
    /// How many volumes each driver can attach to it. One that is not named can attach any number.
    pub attach_limits: BTreeMap<Arc<str>, i64>,
    /// What its agent is able to do that not every agent is.
    pub features: BTreeSet<Arc<str>>,
}

impl NodeInfo {
    /// A node with nothing to give yet.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Sets what it has for pods.
    pub fn with_allocatable(mut self, allocatable: Resources) -> Self {
        self.allocatable = allocatable;
        self
    }

    /// Adds a label.
    pub fn with_label(mut self, key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        self.labels.insert(key, value);
        self
    }

    /// Adds a taint.
    pub fn with_taint(mut self, taint: Taint) -> Self {
        self.taints.push(taint);
        self
    }

    /// Adds an image of so many bytes.
    pub fn with_image(mut self, name: impl Into<Arc<str>>, size: i64) -> Self {
        self.images.insert(name.into(), size);
        self
    }

    /// Sets how many volumes a driver can attach to it.
    pub fn with_attach_limit(mut self, driver: impl Into<Arc<str>>, volumes: i64) -> Self {
        self.attach_limits.insert(driver.into(), volumes);
        self
    }

    /// Adds something that its agent is able to do.
    pub fn with_feature(mut self, feature: impl Into<Arc<str>>) -> Self {
        self.features.insert(feature.into());
        self
    }

    /// Cordons it, or not.
    pub fn with_unschedulable(mut self, unschedulable: bool) -> Self {
        self.unschedulable = unschedulable;
        self
    }
}

/// Keeps pods away from a node unless they tolerate it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Taint {
    /// Its name.
    pub key: Arc<str>,
    /// May be empty.
    pub value: Arc<str>,
    /// What happens to pods that do not tolerate it.
    pub effect: TaintEffect,
}

impl Taint {
    /// A taint.
    pub fn new(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>, effect: TaintEffect) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            effect,
        }
    }
}

/// What a taint does.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TaintEffect {
    /// No new pods.
    NoSchedule,
    /// New pods only when there is no better node.
    PreferNoSchedule,
    /// No new pods, and pods that run there are moved.
    NoExecute,
}
