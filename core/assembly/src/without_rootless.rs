//! The stand-in for `rootless.rs` without the feature `rootless`: there is only one network.
#![allow(
    dead_code,
    unused_imports,
    reason = "which are used depends on the features"
)]

pub(crate) use luthier_net_node::namespace::{Machine, in_node};

use std::path::Path;

pub(crate) fn is_machine_root() -> bool {
    luthier_env::Rights::probe().is_root()
}

pub(crate) fn is_active() -> bool {
    false
}

pub(crate) fn run_dir() -> Option<&'static Path> {
    None
}

pub(crate) fn client(_: &Machine, client: kube::Client) -> kube::Client {
    client
}
