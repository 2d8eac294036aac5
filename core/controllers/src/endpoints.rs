//! The controllers that publish the backends of Services as EndpointSlices and as legacy Endpoints.

mod backends;
mod batching;
mod legacy;
mod mirroring;
mod packing;
mod slice_control;
mod slices;
mod topology;
mod trigger_time;

pub(crate) use batching::Batching;
pub(crate) use legacy::EndpointsController;
pub(crate) use mirroring::MirroringController;
pub(crate) use slice_control::SliceControl;
pub(crate) use slices::EndpointSliceController;

/// The label that names the Service of a slice.
const SERVICE: &str = "kubernetes.io/service-name";
/// The label that names the controller that manages a slice.
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The label on the endpoints of a headless Service.
const HEADLESS: &str = "service.kubernetes.io/headless";
