//! The node controllers: lifecycle, taint eviction, pod garbage collection, pod CIDR allocation and
//! the TTL annotation.

mod eviction;
mod heartbeats;
mod ipam;
mod lifecycle;
mod pod_gc;
pub(crate) mod taints;
mod ttl;
mod zones;

pub(crate) use eviction::{TaintEvictionController, evict};
pub(crate) use ipam::NodeIpamController;
pub(crate) use lifecycle::NodeLifecycleController;
pub(crate) use pod_gc::PodGcController;
pub(crate) use ttl::TtlController;
