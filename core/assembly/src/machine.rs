//! The defaults for a node's name and address.

pub(crate) use crate::data_dir::node_name;
pub(crate) use luthier_net_node::address::{Follower, Latest, Survey, check_external};

use crate::data_dir::write_atomically;
use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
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

/// Replaces the [`RECORD_FILE`] by the rules of a data directory.
pub(crate) fn write_record(path: &Path, text: &str) -> io::Result<()> {
    write_atomically(path, text).map_err(io::Error::other)
}
