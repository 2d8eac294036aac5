//! Clusters as people have them: the built program, driven by kubectl and helm.
//! As root each test has network namespaces of its own; otherwise it stays on loopback.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agent_crashes;
mod applications;
mod containers;
mod crash;
mod etcd;
mod go_components;
mod helm;
mod images;
mod kubectl;
mod limits;
mod masters;
mod parts;
mod place;
mod scheduling;
mod settings;
mod site;
mod store;
mod traffic;
