//! Pod networking as six small traits, which can be combined or replaced independently.
//!
//! | trait | responsibility | methods |
//! |---|---|---|
//! | [`NetworkPlugin`] | sandbox interfaces | CNI's operations, `configure`, `teardown` |
//! | [`Ipam`] | IP address management | `allocate`, `release`, `retain` |
//! | [`Overlay`] | routes to pods on other nodes | `reconcile`, `teardown` |
//! | [`ServiceDataplane`] | service load balancing | `apply`, `resync`, `verify`, `clear` |
//! | [`PolicyDataplane`] | network policy enforcement | `apply`, `resync`, `verify`, `clear` |
//! | [`Announcer`] | load balancer addresses on the link | `subnets`, `announce` |
//!
//! The crate does not depend on Kubernetes, Linux or a container runtime: an [`AttachTarget`] can
//! be a network namespace, a tap device or a simulated sandbox. Most traits have an in-memory
//! implementation that needs no privileges:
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
//! assert_eq!(network.attach(&request).await?, attachment); // idempotent
//!
//! network.detach(&key, None, None).await?;
//! # Ok::<_, Error>(())
//! # }).unwrap();
//! ```
//!
//! # Invariants
//! - Every method is idempotent and may be dropped at any await. The caller retries with the same
//!   key.
//! - Removing something that does not exist succeeds.
//! - Dataplanes track a generation. A delta that does not start at the current generation is
//!   rejected with [`ErrorKind::Gap`], and never partly applied.
//! - Addresses are always lists, to support dual-stack networks.
//!
//! # Features
//! - `userspace`: a service proxy in this process, which needs no privileges or kernel support.
//!   It is for Unix only.
//! - `testing`: contract tests for implementations of the traits, run by `testing::verify`.

#[cfg(all(feature = "userspace", not(unix)))]
compile_error!("the feature `userspace` of luthier-net needs Unix, such as Linux or macOS");

mod announce;
mod attach;
mod compat;
mod error;
mod forward;
mod ipam;
mod mac;
mod node_addresses;
mod overlay;
mod policy;
mod service;
mod simulated;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(all(feature = "userspace", unix))]
mod userspace;
mod wrapper;

pub use announce::Announcer;
pub use attach::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Bandwidth, Capabilities, DnsSettings,
    HostPort, Interface, NetworkPlugin, NodeRanges, Protocol, Route,
};
#[allow(deprecated)]
pub use compat::{Allow, Place};
pub use error::{Error, ErrorKind, Result, TakenRange};
pub use ipam::{AddressRequest, DiskIpam, Ipam, Lease, Leasing, MemoryIpam};
pub use node_addresses::NodeAddresses;
pub use overlay::{FlatNetwork, NodeRoute, Overlay};
pub use policy::{AllowRule, PodPolicy, PolicyDataplane, PolicyDelta, PolicyState, PortRange};
pub use service::{
    BlockedPort, Endpoint, Frontend, FrontendKind, IpFamily, Service, ServiceDataplane,
    ServiceDelta, ServiceState,
};
pub use simulated::{MemoryPolicies, MemoryServices, Simulated};
#[cfg(all(feature = "userspace", unix))]
pub use userspace::{EndpointSockets, LocalSockets, PortForwarder, UserspaceProxy};
pub use wrapper::{NetworkWrapper, Wrapped};

// Shared by Luthier's crates, and no part of the public API.
#[doc(hidden)]
pub use mac::{format_mac, parse_mac};
