//! What Kubernetes says about the network, in the terms of `luthier-net`.
//!
//! [`Services`] is a control loop that tells any [`luthier_net::ServiceDataplane`] where Services lead, from the Services and EndpointSlices of the API.
//! [`DnsRecords`] fills a [`luthier_net_dns::Zone`] from the same objects.
//!
//! [`Ranges`] hands a [`luthier_net::NetworkPlugin`] the node's podCIDRs and the service ranges, and
//! [`Routes`] hands a [`luthier_net::Overlay`] the other nodes.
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
//! # What a restart does
//! Nothing is kept: once everything has been read, the dataplane is told all of it, and from then on what changes.

mod compat;
mod dns;
mod endpoints;
mod nodes;
mod services;
mod table;

#[allow(deprecated)]
pub use compat::Feed;
pub use dns::DnsRecords;
pub use nodes::{Ranges, Routes};
pub use services::{Services, SyncKey};
