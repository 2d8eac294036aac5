//! Devices, and the claims and allocations for them.

mod capacity;

use crate::{ClaimRef, NodeInfo, NodeSelector, NodeTerm, PodUid, Taint, TaintEffect, Toleration};
use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

pub(crate) use capacity::each_counter;
pub use capacity::{Capacity, CounterSets, Quantities, ValidAmounts};

/// The start of the extended resource that every device class provides. Its name follows.
pub const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// A device published by a DRA driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Device {
    /// The device's name, unique in its pool.
    pub name: Arc<str>,
    /// The device's attributes, keyed by `domain/name`.
    pub attributes: BTreeMap<Arc<str>, Attribute>,
    /// The device's capacities, keyed by `domain/name`, as unparsed quantities (`80Gi`). Only
    /// selectors read them.
    pub capacity: BTreeMap<Arc<str>, Arc<str>>,
    /// Whether the device is excluded from allocation. A request for [all](DeviceCount::All)
    /// devices that selects it cannot be satisfied.
    pub withheld: bool,
    /// The taints that a request must tolerate. [`TaintEffect::PreferNoSchedule`] has no effect.
    pub taints: Vec<Taint>,
    /// The nodes that can access the device, if its slice has [`NodeSelection::PerDevice`].
    pub reach: Option<NodeSelection>,
    /// The amounts that the device takes from its pool's counters while it is allocated.
    #[doc(alias = "consumesCounters")]
    pub counters: CounterSets,
    /// Whether several requests can each be allocated a share of the device.
    #[doc(alias = "allowMultipleAllocations")]
    pub shareable: bool,
    /// The capacities that a [request](Subrequest::capacity) can name.
    pub consumable: BTreeMap<Arc<str>, Capacity>,
    /// Whether an allocation is limited to the node for which it was made.
    pub binds_to_node: bool,
    /// The conditions that a pod waits for between the allocation and its binding.
    pub binding: BindingConditions,
}

/// The types of conditions with which a driver reports that an allocated device can be used
/// (KEP-5007).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BindingConditions {
    /// The conditions that must all be true. Pools that have some are tried last.
    pub required: Vec<Arc<str>>,
    /// The conditions of which none may be true.
    pub failure: Vec<Arc<str>>,
}

impl BindingConditions {
    /// Creates the conditions from their types.
    pub fn new(required: Vec<Arc<str>>, failure: Vec<Arc<str>>) -> Self {
        Self { required, failure }
    }
}

impl Device {
    /// Creates a device without attributes.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }
}

/// The value of a device attribute. Values of different types are never equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// An integer.
    Int(i64),
    /// A boolean.
    Bool(bool),
    /// A string.
    String(Arc<str>),
    /// A semantic version, unparsed.
    Version(Arc<str>),
}

/// The nodes that can access the devices of a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeSelection {
    /// The node with this name (`nodeName`).
    Node(Arc<str>),
    /// The nodes that match this term (`nodeSelector`).
    Nodes(NodeTerm),
    /// Every node (`allNodes`).
    All,
    /// The nodes that each [device](Device::reach) selects (`perDeviceNodeSelection`).
    PerDevice,
}

impl NodeSelection {
    pub(crate) fn includes(&self, node: &NodeInfo) -> bool {
        match self {
            Self::Node(name) => *name == node.name,
            Self::Nodes(term) => term.matches(node),
            Self::All => true,
            Self::PerDevice => false,
        }
    }
}

/// A ResourceSlice: part of a driver's pool of devices.
///
/// Only the pool's highest generation is used, and only once all of its slices are known.
#[doc(alias = "ResourceSlice")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceSlice {
    /// The driver that publishes the slice.
    pub driver: Arc<str>,
    /// The pool's name, unique among the driver's pools.
    pub pool: Arc<str>,
    /// The pool's generation.
    pub generation: i64,
    /// The number of slices in this generation of the pool.
    #[doc(alias = "resourceSliceCount")]
    pub slices: usize,
    /// The nodes that can access the devices.
    #[doc(alias = "node_selection")]
    pub reach: NodeSelection,
    /// The devices, in the order in which the allocator tries them.
    pub devices: Vec<Device>,
    /// The counters that the devices of all slices of the pool consume.
    #[doc(alias = "sharedCounters")]
    pub counters: CounterSets,
}

impl DeviceSlice {
    /// Creates a slice that is the only one of its pool.
    pub fn new(
        driver: impl Into<Arc<str>>,
        pool: impl Into<Arc<str>>,
        reach: NodeSelection,
        devices: impl IntoIterator<Item = Device>,
    ) -> Self {
        Self {
            driver: driver.into(),
            pool: pool.into(),
            generation: 0,
            slices: 1,
            reach,
            devices: devices.into_iter().collect(),
            counters: CounterSets::new(),
        }
    }

    /// Sets the pool's generation and the number of slices in that generation.
    pub fn with_generation(mut self, generation: i64, slices: usize) -> Self {
        (self.generation, self.slices) = (generation, slices);
        self
    }

    pub(crate) fn id_of(&self, device: &Device) -> DeviceId {
        DeviceId {
            driver: self.driver.clone(),
            pool: self.pool.clone(),
            name: device.name.clone(),
        }
    }

    /// Returns the nodes that can access one of the devices, if there are any.
    pub(crate) fn reach_of<'a>(&'a self, device: &'a Device) -> Option<&'a NodeSelection> {
        match self.reach {
            NodeSelection::PerDevice => device.reach.as_ref(),
            _ => Some(&self.reach),
        }
    }
}

/// A predicate on devices, such as a CEL selector.
pub trait DeviceSelector: Debug + Send + Sync {
    /// Returns the key under which results are cached. Selectors with equal keys must return equal
    /// results.
    fn key(&self) -> &Arc<str>;

    /// Returns whether a device of `driver` matches.
    ///
    /// # Errors
    ///
    /// If the selector cannot be evaluated. The pod is then unschedulable, with the message among
    /// its reasons.
    fn matches(&self, driver: &str, device: &Device) -> Result<bool, String>;
}

/// A list of selectors that must all match. A DeviceClass is such a list with a name.
pub type Selectors = Vec<Arc<dyn DeviceSelector>>;

/// The number of devices that a request asks for.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeviceCount {
    /// Exactly this many devices, at least 1 (`ExactCount`).
    Exactly(usize),
    /// All matching devices that the node can access. There must be at least one, and all must be
    /// free.
    All,
}

/// One alternative of a [`DeviceRequest`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Subrequest {
    /// The name, unique in the claim. Kubernetes uses `request/subrequest` for an alternative.
    pub name: Arc<str>,
    /// The name of the DeviceClass.
    pub class: Arc<str>,
    /// Selectors that are evaluated after those of the class.
    pub selectors: Selectors,
    /// The number of devices.
    pub count: DeviceCount,
    /// Whether to request admin access, which accepts devices in use and does not block other
    /// claims.
    pub admin_access: bool,
    /// The tolerations for the taints of devices.
    pub tolerations: Vec<Toleration>,
    /// The amounts of each device's [capacities](Device::consumable). A shareable device gives
    /// that much; any other must have at least that much.
    pub capacity: Quantities,
}

impl Subrequest {
    /// Creates a subrequest for any devices of a class.
    pub fn new(name: impl Into<Arc<str>>, class: impl Into<Arc<str>>, count: DeviceCount) -> Self {
        Self {
            name: name.into(),
            class: class.into(),
            selectors: vec![],
            count,
            admin_access: false,
            tolerations: vec![],
            capacity: Quantities::new(),
        }
    }

    pub(crate) fn tolerates(&self, device: &Device) -> bool {
        device.taints.iter().all(|taint| {
            taint.effect == TaintEffect::PreferNoSchedule
                || self.tolerations.iter().any(|t| t.covers(taint))
        })
    }
}

/// A request for devices in a [`DeviceClaim`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeviceRequest {
    /// The name, unique in the claim.
    pub name: Arc<str>,
    /// The alternatives. The first that can be satisfied is allocated.
    #[doc(alias = "firstAvailable")]
    pub alternatives: Vec<Subrequest>,
    /// Whether nodes that satisfy an earlier alternative get a higher score.
    pub scored: bool,
}

impl DeviceRequest {
    /// Creates a request without alternatives.
    pub fn exactly(only: Subrequest) -> Self {
        Self {
            name: only.name.clone(),
            alternatives: vec![only],
            scored: false,
        }
    }

    /// Creates a request with up to eight alternatives, in order of preference (KEP-4816).
    pub fn first_available(name: impl Into<Arc<str>>, alternatives: Vec<Subrequest>) -> Self {
        Self {
            name: name.into(),
            alternatives,
            scored: true,
        }
    }
}

/// A constraint: the devices must all have an attribute, with the same value or with distinct ones.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MatchAttribute {
    /// The attribute's name, as `domain/name`.
    pub attribute: Arc<str>,
    /// The requests or subrequests to which the constraint applies. Empty means all in the claim.
    pub requests: Vec<Arc<str>>,
    /// Whether the values must all differ, instead of being equal.
    #[doc(alias = "distinctAttribute")]
    pub distinct: bool,
}

impl MatchAttribute {
    /// Creates a constraint on `attribute` for the devices of `requests`.
    pub fn new(attribute: impl Into<Arc<str>>, requests: Vec<Arc<str>>) -> Self {
        Self {
            attribute: attribute.into(),
            requests,
            distinct: false,
        }
    }
}

/// A ResourceClaim: a request for devices on behalf of one or more pods.
#[doc(alias = "ResourceClaim")]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeviceClaim {
    /// The claim's namespace, name and UID.
    pub id: ClaimRef,
    /// The requests, all of which must be satisfied.
    pub requests: Vec<DeviceRequest>,
    /// The constraints, all of which must hold.
    pub constraints: Vec<MatchAttribute>,
    /// The reason the claim cannot be allocated, if it uses a feature that these types cannot
    /// represent.
    pub unsupported: Option<String>,
    /// The pod for which the claim was created.
    pub owner: Option<PodUid>,
    /// Whether the claim provides the extended resources of its owner, which does not reference it.
    pub extended: bool,
    /// Whether the claim is being deleted.
    #[doc(alias = "terminating")]
    pub ending: bool,
    /// The devices allocated to the claim.
    pub allocation: Option<Arc<Allocation>>,
    /// The pods that may use the claim, at most 256.
    pub reserved_for: Vec<PodUid>,
}

impl DeviceClaim {
    /// Creates an unallocated claim.
    pub fn new(id: ClaimRef, requests: impl IntoIterator<Item = DeviceRequest>) -> Self {
        Self {
            id,
            requests: requests.into_iter().collect(),
            constraints: vec![],
            unsupported: None,
            owner: None,
            extended: false,
            ending: false,
            allocation: None,
            reserved_for: vec![],
        }
    }

    /// Returns the identifier under which the scheduler reserves the devices for a pod's extended
    /// resources. The scheduling loop creates a real claim like it before it binds the pod.
    pub fn placeholder(namespace: &Arc<str>, pod: &PodUid) -> ClaimRef {
        let name = format!("<extended resources of {}>", pod.0);
        ClaimRef::new(namespace, &name.into(), &pod.0)
    }

    /// Returns whether the claim is a [placeholder](Self::placeholder).
    pub fn is_placeholder(&self) -> bool {
        let is_of = |owner| self.id == Self::placeholder(&self.id.namespace, owner);
        self.extended && self.owner.as_ref().is_some_and(is_of)
    }
}

/// The cluster-wide identifier of a device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId {
    /// The driver that publishes the device.
    pub driver: Arc<str>,
    /// The pool that contains the device.
    pub pool: Arc<str>,
    /// The device's name in the pool.
    pub name: Arc<str>,
}

/// A device allocated to a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllocatedDevice {
    /// The name of the [`Subrequest`] that the device satisfies.
    pub request: Arc<str>,
    /// The device's identifier.
    pub id: DeviceId,
    /// Whether it is allocated for admin access, which leaves it available to other claims.
    pub admin_access: bool,
    /// The consumed capacities, if the claim has a share of the device instead of all of it.
    #[doc(alias = "consumedCapacity")]
    pub share: Option<Quantities>,
    /// The device's binding conditions at the time of the allocation.
    pub binding: BindingConditions,
}

impl AllocatedDevice {
    /// Creates the record of a device allocated for `request`.
    pub fn new(request: impl Into<Arc<str>>, id: DeviceId, admin_access: bool) -> Self {
        Self {
            request: request.into(),
            id,
            admin_access,
            share: None,
            binding: BindingConditions::default(),
        }
    }
}

/// The allocation result of a claim.
#[doc(alias = "AllocationResult")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Allocation {
    /// The allocated devices in request order, at most 32.
    pub devices: Vec<AllocatedDevice>,
    /// The nodes that can access all of the devices. `None` means every node.
    pub nodes: Option<NodeSelector>,
}

impl Allocation {
    /// Creates an allocation of `devices` that pods on `nodes` can use.
    pub fn new(devices: Vec<AllocatedDevice>, nodes: Option<NodeSelector>) -> Self {
        Self { devices, nodes }
    }
}

/// A part of a pod's amount of an extended resource, such as that of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExtendedRequest {
    /// The name of the request in the claim.
    pub name: Arc<str>,
    /// The extended resource.
    pub resource: Arc<str>,
    /// The number of devices, at least 1.
    pub count: usize,
}

impl ExtendedRequest {
    /// Creates a request for `count` devices of the class that provides `resource`.
    pub fn new(name: impl Into<Arc<str>>, resource: impl Into<Arc<str>>, count: usize) -> Self {
        Self {
            name: name.into(),
            resource: resource.into(),
            count,
        }
    }
}

/// A pod's reference to a ResourceClaim in its namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PodClaim {
    /// The claim with this name, which other pods may use too.
    Shared(Arc<str>),
    /// The claim with this name, created from a template. The pod must be its owner.
    Own(Arc<str>),
    /// A claim that has not been created from its template yet.
    NotCreated,
}

impl PodClaim {
    /// Returns the claim's name, or `None` if it has not been created yet.
    pub fn name(&self) -> Option<&Arc<str>> {
        match self {
            Self::Shared(name) | Self::Own(name) => Some(name),
            Self::NotCreated => None,
        }
    }
}
