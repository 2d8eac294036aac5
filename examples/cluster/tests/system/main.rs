//! End-to-end tests that run the `luthier` binary and drive it with kubectl and helm.
//!
//! They run as root, each in its own network namespace. A test that lacks a program fails.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agent_crashes;
mod applications;
mod autoscaling;
mod certificates;
mod cni_binary;
mod commands;
mod components;
mod console;
mod containers;
mod crash;
mod csi;
mod damage;
mod data_safety;
mod devices;
mod embedded;
mod envtest;
mod etcd;
mod explore;
mod failover;
mod fleet_drivers;
mod go_components;
mod helm;
mod images;
mod kubectl;
mod limits;
mod machines;
mod manual;
mod networks;
mod places;
mod postgres;
mod pressure;
mod rendering;
mod rights;
mod rootless;
mod runtimes;
mod sandbox;
mod scheduling;
mod servers;
mod settings;
mod standard_paths;
mod static_pods;
mod store;
mod test_server;
mod testbed;
mod traffic;
mod wait;
mod webhooks;
