//! Tests that need user namespaces, busybox, a registry or the programs of Kubernetes.

mod containers;
#[expect(dead_code, reason = "`test_cluster` uses the rest")]
#[path = "../in_process/test_cluster/fixtures.rs"]
mod fixtures;
mod kubernetes;
mod own_api;
mod sandbox;
#[path = "../in_process/test_cluster/kit/scenarios.rs"]
mod scenarios;
