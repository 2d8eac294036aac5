//! End-to-end tests that run the `luthier` binary and drive it with kubectl and helm.
//!
//! As root, each test has its own network namespace. Otherwise tests use only loopback addresses.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agent_crashes;
mod applications;
mod cni_binary;
mod components;
mod containers;
mod crash;
mod embedded;
mod etcd;
mod go_components;
mod helm;
mod images;
mod kubectl;
mod limits;
mod manual;
mod networks;
mod sandbox;
mod scheduling;
mod servers;
mod settings;
mod store;
mod test_server;
mod testbed;
mod traffic;
