//! Control loops that configure the traits of `luthier-net` from the Kubernetes API.
//!
//! - [`Services`] syncs Services and EndpointSlices to a [`luthier_net::ServiceDataplane`], like
//!   kube-proxy.
//! - [`LoadBalancers`] gives Services of type LoadBalancer their addresses, and [`Announcements`]
//!   elects the node that announces each of them.
//! - [`DnsRecords`] fills a [`luthier_net_dns::Zone`] from the same objects, and
//!   [`DnsCustomization`] gives it the host entries, rewrites and stub domains of a ConfigMap.
//! - [`Policies`] syncs NetworkPolicies to a [`luthier_net::PolicyDataplane`], and
//!   [`UnenforcedPolicies`] reports a node that has none.
//! - [`Ranges`] passes the node's podCIDRs and the service CIDRs to a
//!   [`luthier_net::NetworkPlugin`].
//! - [`Routes`] passes the other nodes to a [`luthier_net::Overlay`]. For an encrypted one,
//!   [`MeshView`] decides which addresses lead to which node.
//! - [`NodeConditions`] reports the faults of a node's network as conditions of its Node.
//!
//! The following program proxies node ports in userspace:
//!
//! ```no_run
//! use luthier_core::{Options, Runner};
//! use luthier_env::{Cancel, Env};
//! use luthier_kube::Informers;
//! use luthier_net::UserspaceProxy;
//! use luthier_net_kube::Services;
//! use std::{net::IpAddr, sync::Arc};
//!
//! # async fn start() -> Result<(), kube::Error> {
//! let env = Env::real();
//! let informers = Informers::new(env.clone(), kube::Client::try_default().await?);
//! let own = [IpAddr::from([127, 0, 0, 1]), IpAddr::from([192, 0, 2, 7])];
//! let proxy = Arc::new(UserspaceProxy::new(&env, own));
//! let mut runner = Runner::new(env);
//! runner.add(Services::new(&informers, proxy, own), Options::default());
//! runner.run(Cancel::new()).await;
//! # Ok(()) }
//! ```
//!
//! # Restarts
//! The loops persist nothing. Once the caches have synced, the dataplane receives the full state,
//! and from then on deltas.

mod compat;
mod conditions;
mod dns;
mod endpoints;
mod foreign_ranges;
mod health;
mod load_balancer;
mod mesh;
mod nodes;
mod objects;
mod occupied;
mod policy;
mod reserved;
mod routed;
mod service_fields;
mod services;
pub mod terms;
mod tracker;

#[allow(deprecated)]
pub use compat::Feed;
pub use conditions::NodeConditions;
pub use dns::{DnsCustomization, DnsRecords};
pub use health::PROXY_HEALTH_PORT;
pub use load_balancer::{AddressPool, Announcements, LoadBalancers};
pub use mesh::{MeshPlan, MeshView};
pub use nodes::{Ranges, Routes};
pub use policy::{Enforcement, Policies, PolicyKey, UnenforcedPolicies};
pub use reserved::Reservations;
pub use routed::RoutedRanges;
pub use services::{NodePortAddresses, Services, SyncKey};
