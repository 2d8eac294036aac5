//! The writes to ResourceClaims that a scheduling decision needs.
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/dynamicresources.go`.

use k8s_openapi::api::resource::v1::ResourceClaim;
use luthier_sched::{
    ClaimRef,
    devices::{Allocation, DeviceClaim},
};
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The results of writes to a claim, which the cache may not have observed yet.
#[derive(Debug, Default)]
pub(crate) struct WriteState {
    /// A resourceVersion at which the claim was allocated or, until then, created.
    pub(crate) allocated_at: u64,
    /// The resourceVersion that a write with an unknown outcome was based on. Any later version
    /// reveals the outcome.
    pub(crate) unconfirmed: Option<u64>,
    /// The claim that was created for a placeholder. The versions are then that claim's.
    pub(crate) created: Option<ClaimRef>,
}

impl WriteState {
    /// Records that the claim was allocated at this resourceVersion.
    pub(crate) fn seen(&mut self, version: u64) {
        (self.allocated_at, self.unconfirmed) = (version, None);
    }
}

/// The claims to reserve before a pod is bound. `None` if the pod has claims that were not
/// allocated.
pub(crate) type Reservations = Option<Vec<Reservation>>;

/// A claim to reserve for a pod. Its devices stay in use until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) claim: ClaimRef,
    pub(crate) allocation: Arc<Allocation>,
    /// Whether this scheduler made the allocation, so that it may still have to be written.
    pub(crate) is_new: bool,
    /// The claim to create, if `claim` is the placeholder for the pod's extended resources.
    pub(crate) placeholder: Option<Arc<DeviceClaim>>,
    pub(crate) writes: Arc<Mutex<WriteState>>,
}

impl Reservation {
    pub(crate) fn has_binding_conditions(&self) -> bool {
        let mut devices = self.allocation.devices.iter();
        devices.any(|device| !device.binding.required.is_empty())
    }
}

/// A claim that a pod releases. Later reservations of the claim wait until this is dropped.
#[derive(Debug)]
pub(crate) struct Deallocation {
    pub(crate) claim: Arc<ResourceClaim>,
    pub(crate) _guard: OwnedMutexGuard<WriteState>,
}
