//! Dynamic resource allocation (DRA) with structured parameters (KEP-4381).
//!
//! Drivers publish [`Device`]s in [`DeviceSlice`]s, and a pod references [`DeviceClaim`]s. The
//! [`DynamicResources`](crate::plugins::DynamicResources) plugin chooses an [`Allocation`] for each
//! claim together with the pod's node. A device class can also
//! [provide an extended resource](crate::Snapshot::set_extended_resource) to pods without claims.
//!
//! ```
//! use luthier_sched::{devices::*, *};
//! use std::sync::Arc;
//!
//! let mut cluster = Snapshot::default();
//! for name in ["a", "b"] {
//!     cluster.set_node(NodeInfo::new(name).with_allocatable(Resources::new(1_000, 1 << 30)));
//! }
//! let on_b = NodeSelection::Node("b".into());
//! let slice = DeviceSlice::new("gpu.example.com", "b", on_b, [Device::new("gpu-0")]);
//! cluster.set_device_slice("b-gpus", Some(slice));
//! cluster.set_device_class("any", Some(vec![]));
//! let id = ClaimRef::new(&"".into(), &"one-gpu".into(), &"1".into());
//! let request = DeviceRequest::exactly(Subrequest::new("gpu", "any", DeviceCount::Exactly(1)));
//! cluster.set_device_claim(DeviceClaim::new(id.clone(), [request]));
//!
//! let claim = PodClaim::Shared("one-gpu".into());
//! let pod = Arc::new(PodInfo::new("train").with_device_claim(claim));
//! let mut scheduler = plugins::kubernetes();
//! let Decision::Bind(node) = scheduler.schedule(&[pod.clone()], &cluster) else {
//!     panic!("node b has a free GPU");
//! };
//! assert_eq!(cluster.name(node), "b");
//! scheduler.reserve(&pod, node, &mut cluster);
//! assert_eq!(&*cluster.devices().allocation(&id).unwrap().devices[0].id.name, "gpu-0");
//! ```

#[allow(deprecated)]
pub use crate::compat::devices::{Count, Reach};
pub use crate::device_types::{
    AllocatedDevice, Allocation, Attribute, BindingConditions, Capacity, CounterSets, Device,
    DeviceClaim, DeviceCount, DeviceId, DeviceRequest, DeviceSelector, DeviceSlice,
    ExtendedRequest, IMPLICIT_RESOURCE_PREFIX, MatchAttribute, NodeSelection, PodClaim, Quantities,
    Selectors, Subrequest, ValidAmounts,
};
pub use crate::snapshot::devices::Devices;
