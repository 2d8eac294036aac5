//! An encrypted mesh between the nodes of a pod network, with WireGuard, on Linux.
//!
//! [`WireGuard`] is an [`Overlay`](luthier_net::Overlay). It uses the kernel's WireGuard where
//! there is one, and otherwise [boringtun](https://github.com/cloudflare/boringtun) over a TUN
//! device. A node behind NAT needs only outgoing UDP, and two nodes that cannot reach each other
//! talk through a third, still encrypted from end to end.
//!
//! ```no_run
//! use luthier_env::Env;
//! use luthier_net::{NodeRoute, Overlay};
//! use luthier_net_linux::{Nft, NodeId};
//! use luthier_net_wireguard::{WireGuard, WireGuardOptions};
//!
//! # async fn join(own: NodeRoute, peers: Vec<NodeRoute>) -> luthier_net::Result<()> {
//! let env = Env::real();
//! let cluster = vec!["10.42.0.0/16".parse().unwrap()];
//! let options = WireGuardOptions::new(NodeId::new(1), "/var/lib/mesh", cluster);
//! let mesh = WireGuard::open(&env, options, Nft::find(&env)?).await?;
//!
//! // The other nodes need these in this node's `NodeRoute`.
//! let annotations = mesh.configure(&own).await?;
//! mesh.reconcile(&peers).await?;
//! for peer in mesh.status().await?.peers {
//!     println!("{}: {}", peer.node, peer.path);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! `examples/two_nodes.rs` is a whole program.
//!
//! # What a node creates
//! Direct sessions use the interface `lwg<id>` and UDP port 51820, the only one that is reached from
//! outside. Relayed sessions use `lwr<id>` and port 51821, and their packets travel inside
//! `lwg<id>`. Both interfaces hold the network address of the node's pod range, where port 51822
//! takes probes and requests for a relay.
//!
//! Routes with `proto 77` lead the cluster's ranges to these interfaces. Routing rules with priority
//! 76 and the mark `0x1000` do the same for packets from pods, and through Services, to the peers'
//! own addresses. The nftables table `inet luthier-<id>-wireguard` drops pod traffic on any other
//! interface. All of this stays when the process ends, as does the key in `wireguard-key.json`.
//!
//! # MTU
//! Pods have the MTU of the link less 80 bytes on every path, and with IPv6 at least 1280. A relayed
//! packet has 60 more bytes of headers, or 80 without IPv4. TCP's segment size is lowered to fit, and
//! other large packets are fragmented inside the tunnel.
//!
//! # Bounds
//! | what | bound | beyond it |
//! |---|---|---|
//! | pod ranges, addresses and endpoints of a peer | 8 of each | the others are ignored |
//! | peers that are probed | 256 at a time, 8 times a second | the others wait |
//! | nodes for which one node relays | 4,096, with a socket each | they ask another relay |
//! | packets that wait for a handshake, in userspace | 16 for each peer, for 10 s | the oldest is dropped |
//! | handshakes that arrive, in userspace | 1,000 a second | they need a cookie; above 2,000 they are dropped |

mod announcement;
mod device;
mod events;
mod filter;
mod key;
mod key_file;
mod link;
mod message;
mod node;
mod options;
mod overlay;
mod paths;
mod plan;
mod ranges;
mod relay;
mod routes;
mod status;
mod sys;
mod tunnels;
mod udp;

pub use announcement::Announcement;
pub use key::PublicKey;
pub use options::{DEFAULT_PORT, Implementation, WireGuardOptions};
pub use overlay::WireGuard;
pub use status::{MeshStatus, PeerPath, PeerStatus};
