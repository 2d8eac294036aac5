//! The defaults for a node's name and address.

pub(crate) mod external;

pub(crate) use crate::data_dir::node_name;
pub(crate) use luthier_net_node::address::{Follower, Latest, Survey};

use crate::data_dir::write_atomically;
use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

/// Name of the file in a data directory that holds the choice of the primary address.
pub(crate) const RECORD_FILE: &str = "node-address";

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

/// Returns a follower whose `record` is a file of the data directory.
pub(crate) fn follower(is_ipv6: bool, record: Option<PathBuf>) -> Follower {
    Follower::new(is_ipv6, record)
        .with_writer(|path, text| write_atomically(path, text).map_err(io::Error::other))
}
