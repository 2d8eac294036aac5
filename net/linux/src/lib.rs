//! Pod networks and Services on Linux, through netlink and nftables.
//!
//! - [`Ptp`] is a [`NetworkPlugin`](luthier_net::NetworkPlugin) with a veth pair for each pod, host
//!   ports and masquerading.
//! - [`HostGateway`] is an [`Overlay`](luthier_net::Overlay) that routes to nodes on the same link.
//! - [`NftServices`] is a [`ServiceDataplane`](luthier_net::ServiceDataplane) made of flat maps in
//!   one nftables table.
//!
//! ```no_run
//! use luthier_env::Env;
//! use luthier_net::{AttachKey, AttachRequest, NetworkPlugin, NodeRanges, AttachTarget};
//! use luthier_net_linux::{Nft, NodeId, Ptp, PtpOptions};
//!
//! # async fn start() -> luthier_net::Result<()> {
//! let env = Env::real();
//! let options = PtpOptions::new(NodeId::new(1), "/var/lib/pods").with_nft(Nft::find(&env)?);
//! let network = Ptp::open(&env, options).await?;
//! network.configure(&NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()])).await?;
//!
//! let key = AttachKey::new("pods", "web", "eth0");
//! let request = AttachRequest::new(key, AttachTarget::Netns("/run/netns/web".into()));
//! println!("{:?}", network.attach(&request).await?.addresses);
//! network.teardown().await
//! # }
//! ```
//!
//! # Invariants
//! - Every interface and table carries a [`NodeId`], so several nodes can share a network
//!   namespace. Nothing of another program is changed, except `net.ipv4.ip_forward`, which the last
//!   node restores.
//! - The kernel holds the state: traffic goes on while the process is down, and a new process takes
//!   over what it finds.
//! - Everything works in a network namespace that has only loopback.
//!
//! Each type lists its guarantees and bounds.

mod conntrack;
mod host_gateway;
mod netlink;
mod nfnetlink;
mod nft;
mod node_id;
mod ptp;
mod services;

pub use host_gateway::HostGateway;
pub use nft::Nft;
pub use node_id::NodeId;
pub use ptp::{Ptp, PtpOptions};
pub use services::NftServices;
