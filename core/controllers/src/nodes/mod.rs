//! Nodes that fall silent, what becomes of their pods, and the networks that nodes are given.

mod eviction;
mod health;
mod heartbeats;
mod leftovers;
mod networks;
pub(crate) mod taints;
mod ttl;
mod zones;

pub(crate) use eviction::{TaintEviction, evict};
pub(crate) use health::NodeHealth;
pub(crate) use leftovers::Leftovers;
pub(crate) use networks::NodeNetworks;
pub(crate) use ttl::NodeTtl;
