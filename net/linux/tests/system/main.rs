//! Tests against the kernel, each in network namespaces of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

mod announce;
mod bandwidth;
mod firewall;
mod pod_network;
mod services;
#[path = "../../examples/two_pods.rs"]
mod two_pods;
mod vxlan;

/// The private modules that the tests call, and those that they depend on.
#[path = "../../src"]
#[allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "the library uses the rest"
)]
mod private {
    pub(crate) mod bandwidth;
    pub(crate) mod netlink;
    pub(crate) mod nfnetlink;
    pub(crate) mod node_id;
}

use luthier_lab::require;
// The private modules import these from the crate's root.
use private::{netlink, nfnetlink, node_id::NodeId};

#[test]
fn example_connects_two_namespaces_through_a_service() {
    require::root();
    require::program("nft");
    two_pods::main().unwrap();
}
