//! The defaults for a node's name and address.

pub(crate) mod external;
pub(crate) mod follower;
pub(crate) mod latest;
pub(crate) mod survey;

pub(crate) use crate::data_dir::node_name;

use follower::Follower;
use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
};
use survey::Survey;

/// Returns the hostname, converted to a valid node name.
pub fn name() -> String {
    node_name::of_host()
}

/// Returns the name that a node in the data directory `dir` has unless it is given one: that of
/// the directory's Node, or else the [hostname](name).
pub fn name_in(dir: impl AsRef<Path>) -> String {
    node_name::name_in(dir)
}

/// Returns the machine's IPv4 address: the source address of the default route, or else the address
/// of a link, or else loopback. Sends no packet.
pub fn address() -> IpAddr {
    let chosen = Follower::new(false, None).choose(&Survey::take(&[]));
    chosen.unwrap_or(Ipv4Addr::LOCALHOST.into())
}
