//! Tests that need user namespaces, busybox or a registry.

mod containers;
#[expect(dead_code, reason = "`test_cluster` uses the rest")]
#[path = "../in_process/test_cluster/fixtures.rs"]
mod fixtures;
mod sandbox;
