//! Tests that need root.

#![cfg(test)]
#![cfg(target_os = "linux")]

#[macro_use(debug, warn)]
extern crate tracing;

mod admin_socket;

use luthier::{DataDir, terms};

/// Private modules, compiled again for their tests. The public API reaches them only through a
/// whole node with containers.
#[path = "../../src/worker/paths"]
mod paths {
    #[allow(dead_code, reason = "the tests report no condition of a Node")]
    mod claim;
    mod mounts;
    mod record;
    #[path = "../../../tests/system/standard_paths.rs"]
    mod tests;

    const KUBELET_DIR: &str = "agent";
}
