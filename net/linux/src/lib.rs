//! Pod networks and Services on Linux, through netlink and nftables.
//!
//! - [`PodNetwork`] is a [`NetworkPlugin`](luthier_net::NetworkPlugin) for IPv4 and IPv6, with host
//!   ports, bandwidth limits and masquerading. Its [`Mode`] is ptp, bridge or macvlan.
//! - [`HostGateway`] is an [`Overlay`](luthier_net::Overlay) that routes to nodes on the same link.
//! - [`Vxlan`] is an overlay that also reaches nodes behind routers, with the packets of flannel.
//!   It can probe the link to a peer, and route without the tunnel where that works.
//! - [`NftPolicies`] is a [`PolicyDataplane`](luthier_net::PolicyDataplane) on nftables.
//! - [`NftServices`] is a [`ServiceDataplane`](luthier_net::ServiceDataplane) made of flat maps in
//!   one nftables table.
//! - [`LinkAnnouncer`] answers ARP and NDP for the addresses of load balancers.
//! - [`FloatingAddress`] is an address that one of several machines holds at a time.
//! - [`HostFirewall`] lets the cluster's traffic through Docker's rules, ufw, firewalld and other
//!   firewalls. [`find_firewalls`] and [`check_nftables`] examine a machine and change nothing.
//!
//! ```no_run
//! use luthier_env::Env;
//! use luthier_net::{AttachKey, AttachRequest, NetworkPlugin, NodeRanges, AttachTarget};
//! use luthier_net_linux::{Nft, NodeId, PodNetwork, PodNetworkOptions};
//!
//! # async fn start() -> luthier_net::Result<()> {
//! let env = Env::real();
//! let options = PodNetworkOptions::new(NodeId::new(1), "/var/lib/pods");
//! let network = PodNetwork::open(&env, options.with_nft(Nft::find(&env)?)).await?;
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
//!   namespace. Nothing of another program is changed, except by [`HostFirewall`], and the sysctls
//!   of IP forwarding and conntrack, which the last node restores.
//! - The kernel holds the state: traffic goes on while the process is down, and a new process takes
//!   over what it finds.
//! - Everything works in a network namespace that has only loopback.
//!
//! Each type lists its guarantees and bounds.

mod annotations;
mod announce;
mod bandwidth;
mod checksum;
mod conntrack;
mod family;
mod firewall;
mod host_gateway;
mod loopback;
// These two are shared with luthier-net-wireguard, and are not part of the stable API.
#[doc(hidden)]
pub mod netlink;
#[doc(hidden)]
pub mod nfnetlink;
mod nft;
mod node_id;
mod obstacle;
mod pod_network;
mod policy;
mod program;
mod services;
mod vxlan;

pub use announce::{FloatingAddress, LinkAnnouncer};
pub use firewall::{ClusterTraffic, FirewallReport, FirewallState, HostFirewall, find_firewalls};
pub use host_gateway::HostGateway;
pub use loopback::set_loopback_addresses;
pub use nft::Nft;
pub use node_id::NodeId;
pub use obstacle::Obstacle;
pub use pod_network::{Mode, PodNetwork, PodNetworkOptions, Ptp, PtpOptions};
pub use policy::NftPolicies;
pub use services::{NftServices, check_nftables};
pub use vxlan::Vxlan;
