//! Devices that pods get by claims: dynamic resource allocation with structured parameters (KEP-4381).
//!
//! Drivers publish [`Device`]s in [`DeviceSlice`]s, a pod names [`DeviceClaim`]s, and
//! [`DynamicResources`](crate::plugins::DynamicResources) finds each claim an [`Allocation`] together with the pod's node.
//!
//! ```
//! use luthier_sched::{devices::*, *};
//! use std::sync::Arc;
//!
//! let mut cluster = Snapshot::default();
//! for name in ["a", "b"] {
//!     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(1_000, 1 << 30)));
//! }
//! let slice = DeviceSlice::new("gpu.example.com", "b", NodeSelection::Node("b".into()), [Device::new("gpu-0")]);
//! cluster.set_device_slice("b-gpus", Some(slice));
//! cluster.set_device_class("any", Some(vec![]));
//! let id = ClaimRef::new(&"".into(), &"one-gpu".into(), &"1".into());
//! let request = DeviceRequest::exactly(Subrequest::new("gpu", "any", DeviceCount::Exactly(1)));
//! cluster.set_device_claim(DeviceClaim::new(id.clone(), [request]));
//!
//! let pod = Arc::new(PodInfo::new("train").with_device_claim(PodClaim::Shared("one-gpu".into())));
//! let mut scheduler = plugins::kubernetes();
//! let Decision::Bind(node) = scheduler.schedule(&[pod.clone()], &cluster) else { panic!("it fits") };
//! assert_eq!(cluster.name(node), "b");
//! scheduler.reserve(&pod, node, &mut cluster);
//! assert_eq!(&*cluster.devices().allocation(&id).unwrap().devices[0].id.name, "gpu-0");
//! ```

use crate::{ClaimRef, NodeSelector, NodeTerm, PodInfo, PodUid};
use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

#[allow(deprecated)]
pub use crate::compat::devices::{Count, Reach};
pub use crate::snapshot::devices::Devices;

/// One device, as its driver describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Device {
    /// Unique in its pool.
    pub name: Arc<str>,
    /// By `domain/name`.
    pub attributes: BTreeMap<Arc<str>, Attribute>,
    /// By `domain/name`, as written (`80Gi`). Only selectors read it.
    pub capacity: BTreeMap<Arc<str>, Arc<str>>,
    /// It is given to no claim, and a request for [all](DeviceCount::All) that selects it cannot be met.
    pub withheld: bool,
}

impl Device {
    /// A device without attributes.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }
}

/// The value of an attribute. Values of different types are never equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// A whole number.
    Int(i64),
    /// True or false.
    Bool(bool),
    /// Any text.
    String(Arc<str>),
    /// A semantic version, as written.
    Version(Arc<str>),
}

/// Which nodes can use the devices of a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeSelection {
    /// The node of this name.
    Node(Arc<str>),
    /// Those that match.
    Nodes(NodeTerm),
    /// Every node.
    All,
}

/// A part of a driver's pool of devices. Only the pool's highest generation counts, and only when all its slices are known.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceSlice {
    /// Who publishes it.
    pub driver: Arc<str>,
    /// Unique among the driver's pools.
    pub pool: Arc<str>,
    /// Of the pool.
    pub generation: i64,
    /// How many slices this generation of the pool has.
    pub slices: usize,
    /// Where its devices can be used.
    pub reach: NodeSelection,
    /// In the order in which they are tried.
    pub devices: Vec<Device>,
}

impl DeviceSlice {
    /// The only slice of its pool.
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
        }
    }

    /// Makes it one of `slices` slices of that generation.
    pub fn with_generation(mut self, generation: i64, slices: usize) -> Self {
        (self.generation, self.slices) = (generation, slices);
        self
    }
}

/// A condition on a device.
pub trait DeviceSelector: Debug + Send + Sync {
    /// Its answers are cached under this key: selectors with the same key must give the same answers.
    fn key(&self) -> &Arc<str>;

    /// Whether a device of `driver` meets it.
    ///
    /// # Errors
    /// When that cannot be told. The pod then waits, with this text among its reasons.
    fn matches(&self, driver: &str, device: &Device) -> Result<bool, String>;
}

/// Conditions that must all be met. A class of devices is such a list under a name.
pub type Selectors = Vec<Arc<dyn DeviceSelector>>;

/// How many devices are asked for.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeviceCount {
    /// So many, from 1.
    Exactly(usize),
    /// All that the node reaches and the selectors choose: at least one, and all free.
    All,
}

/// One way to meet a request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Subrequest {
    /// Unique in the claim. Kubernetes writes `request/subrequest` for an alternative.
    pub name: Arc<str>,
    /// The class of the devices.
    pub class: Arc<str>,
    /// Asked after those of the class.
    pub selectors: Selectors,
    /// How many.
    pub count: DeviceCount,
    /// It may have devices that are in use, and keeps them from nobody.
    pub admin_access: bool,
}

impl Subrequest {
    /// Any devices of a class.
    pub fn new(name: impl Into<Arc<str>>, class: impl Into<Arc<str>>, count: DeviceCount) -> Self {
        Self {
            name: name.into(),
            class: class.into(),
            selectors: vec![],
            count,
            admin_access: false,
        }
    }
}

/// Devices for one purpose.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeviceRequest {
    /// Unique in the claim.
    pub name: Arc<str>,
    /// The first that can be met is taken.
    pub alternatives: Vec<Subrequest>,
    /// Nodes get more points the earlier the alternative is that they meet.
    pub scored: bool,
}

impl DeviceRequest {
    /// A request without alternatives.
    pub fn exactly(only: Subrequest) -> Self {
        Self {
            name: only.name.clone(),
            alternatives: vec![only],
            scored: false,
        }
    }

    /// A request with up to eight alternatives, best first (KEP-4816).
    pub fn first_available(name: impl Into<Arc<str>>, alternatives: Vec<Subrequest>) -> Self {
        Self {
            name: name.into(),
            alternatives,
            scored: true,
        }
    }
}

/// Devices must all have an attribute, with one value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MatchAttribute {
    /// `domain/name`.
    pub attribute: Arc<str>,
    /// The requests or subrequests whose devices are meant. Empty: all of the claim.
    pub requests: Vec<Arc<str>>,
}

impl MatchAttribute {
    /// A constraint.
    pub fn new(attribute: impl Into<Arc<str>>, requests: Vec<Arc<str>>) -> Self {
        Self {
            attribute: attribute.into(),
            requests,
        }
    }
}

/// Asks for devices, on behalf of one pod or several.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeviceClaim {
    /// Its identity.
    pub id: ClaimRef,
    /// All must be met.
    pub requests: Vec<DeviceRequest>,
    /// All must hold.
    pub constraints: Vec<MatchAttribute>,
    /// Why it cannot be allocated here: it asks for something that these types cannot say.
    pub unsupported: Option<String>,
    /// The pod that it was made for.
    pub owner: Option<PodUid>,
    /// It is being deleted.
    pub ending: bool,
    /// What it has been given.
    pub allocation: Option<Arc<Allocation>>,
    /// Who may use it: at most 256.
    pub reserved_for: Vec<PodUid>,
}

impl DeviceClaim {
    /// A claim that has nothing yet.
    pub fn new(id: ClaimRef, requests: impl IntoIterator<Item = DeviceRequest>) -> Self {
        Self {
            id,
            requests: requests.into_iter().collect(),
            constraints: vec![],
            unsupported: None,
            owner: None,
            ending: false,
            allocation: None,
            reserved_for: vec![],
        }
    }
}

/// Names a device in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId {
    /// Its driver.
    pub driver: Arc<str>,
    /// Its pool.
    pub pool: Arc<str>,
    /// Its name there.
    pub name: Arc<str>,
}

/// A device that a claim was given.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllocatedDevice {
    /// The name of the [`Subrequest`] that it meets.
    pub request: Arc<str>,
    /// Which.
    pub id: DeviceId,
    /// It stays free for others.
    pub admin_access: bool,
}

impl AllocatedDevice {
    /// A device for a request.
    pub fn new(request: impl Into<Arc<str>>, id: DeviceId, admin_access: bool) -> Self {
        Self {
            request: request.into(),
            id,
            admin_access,
        }
    }
}

/// What a claim was given.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Allocation {
    /// At most 32, in the order of the requests.
    pub devices: Vec<AllocatedDevice>,
    /// The nodes that reach them all. `None`: every node.
    pub nodes: Option<NodeSelector>,
}

impl Allocation {
    /// These devices, for pods on these nodes.
    pub fn new(devices: Vec<AllocatedDevice>, nodes: Option<NodeSelector>) -> Self {
        Self { devices, nodes }
    }
}

/// A claim that a pod needs, in the pod's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PodClaim {
    /// The claim of this name, which other pods may use too.
    Shared(Arc<str>),
    /// The claim of this name, which must have been made for the pod.
    Own(Arc<str>),
    /// One that is still to be made for the pod.
    NotCreated,
}

impl PodClaim {
    /// The claim's name, once it has one.
    pub fn name(&self) -> Option<&Arc<str>> {
        match self {
            Self::Shared(name) | Self::Own(name) => Some(name),
            Self::NotCreated => None,
        }
    }
}

impl PodInfo {
    /// Adds a claim to devices.
    pub fn with_device_claim(mut self, claim: PodClaim) -> Self {
        self.device_claims.push(claim);
        self
    }
}
