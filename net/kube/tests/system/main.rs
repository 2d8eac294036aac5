//! Tests of NetworkPolicies on nftables, each in network namespaces of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

mod lab;
mod packets;

// The random clusters of the unit tests, and the private compiler that they call.
#[path = "../../src/policy/compile.rs"]
mod compile;
#[path = "../../src/policy/pods.rs"]
#[allow(dead_code, reason = "the library uses the rest")]
mod pods;
#[path = "../../src/policy/tests/random.rs"]
mod random;
