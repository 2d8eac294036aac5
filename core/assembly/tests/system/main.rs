//! Tests that need root.

#![cfg(test)]
#![cfg(target_os = "linux")]

#[macro_use(debug, warn)]
extern crate tracing;

mod admin_socket;
mod stubs;

use luthier::{DataDir, ErrorKind};
use stubs::{Error, rootless, wording};

/// The private module `worker::paths`, compiled again for its tests. The public API reaches it only
/// through a whole node with containers.
#[path = "../../src/worker"]
mod worker {
    #[expect(dead_code, reason = "the tests configure no kubelet")]
    mod paths;
    #[path = "../../tests/system/standard_paths.rs"]
    mod standard_paths;

    use crate::stubs::{KUBELET_DIR, runtime, settings};
    use luthier::worker::{BuiltInRuntime, RuntimeKind};
}
