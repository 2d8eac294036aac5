//! Pod networks and Services on Linux, through netlink and nftables.

mod conntrack;
mod nfnetlink;
mod nft;

pub use nft::Nft;
