//! How workloads reach each other: five small traits, so that a network can be put together from parts or replaced whole.
//!
//! | trait | its question | verbs |
//! |---|---|---|
//! | [`NetworkPlugin`] | how does a sandbox get its interface? | those of CNI: status, attach, check, detach, gc; and configure, teardown |
//! | [`Ipam`] | which address does it get? | allocate, release, retain |
//! | [`Overlay`] | how do packets reach pods on other nodes? | reconcile, teardown |
//! | [`ServiceDataplane`] | where does a connection to a service go? | apply a change, resync, verify, clear |
//! | [`PolicyDataplane`] | who may talk to whom? | apply a change, resync |
//!
//! Nothing here knows Kubernetes, Linux or a container runtime: a [`AttachTarget`] to plug into may be a network namespace, a tap device or a name in a
//! simulation. The simulated parts are complete and need no rights:
//!
//! ```
//! use luthier_net::*;
//! use std::sync::Arc;
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! let addresses = MemoryIpam::new(["10.42.7.0/24".parse().unwrap()]);
//! let network = Simulated::new(Arc::new(addresses));
//!
//! let key = AttachKey::new("pods", "sandbox-1", "eth0");
//! let request = AttachRequest::new(key.clone(), AttachTarget::Simulated("sandbox-1".into()));
//! let attachment = network.attach(&request).await?;
//! assert_eq!(attachment.addresses[0].to_string(), "10.42.7.2/24");
//! assert_eq!(network.attach(&request).await?, attachment); // safe to repeat after a crash
//!
//! network.detach(&key, None, None).await?;
//! # Ok::<_, Error>(())
//! # }).unwrap();
//! ```
//!
//! # Invariants
//! - Every verb may be repeated, and may be dropped at any await: the caller tries again with the same key.
//! - What takes something away succeeds when it is gone already.
//! - Dataplanes follow generations: a change that does not follow on what a dataplane has is refused ([`ErrorKind::Gap`]), never half applied.
//! - Addresses are lists everywhere, for both families at once.
//!
//! # Features
//! - `userspace`: a service dataplane in this process, which needs no rights and no kernel support.
//! - `testing`: contracts that any implementation can be held to.

mod attach;
mod compat;
mod error;
mod ipam;
mod overlay;
mod policy;
mod service;
mod simulated;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(feature = "userspace")]
mod userspace;

pub use attach::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Bandwidth, Capabilities, DnsSettings,
    HostPort, Interface, NetworkPlugin, NodeRanges, Protocol, Route,
};
#[allow(deprecated)]
pub use compat::{Allow, Place};
pub use error::{Error, ErrorKind, Result};
pub use ipam::{AddressRequest, DiskIpam, Ipam, Lease, MemoryIpam};
pub use overlay::{FlatNetwork, NodeRoute, Overlay};
pub use policy::{AllowRule, PodPolicy, PolicyDataplane, PolicyDelta, PolicyState, PortRange};
pub use service::{
    Endpoint, Frontend, FrontendKind, IpFamily, Service, ServiceDataplane, ServiceDelta,
    ServiceState,
};
pub use simulated::{MemoryPolicies, MemoryServices, Simulated};
#[cfg(feature = "userspace")]
pub use userspace::UserspaceProxy;
