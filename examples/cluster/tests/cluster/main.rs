//! Clusters as people have them: the built program, driven by kubectl and helm. Everything stays on loopback.
#![allow(clippy::unwrap_used, reason = "tests")]

mod containers;
mod crash;
mod etcd;
mod helm;
mod kubectl;
mod masters;
mod parts;
mod place;
mod scheduling;
mod store;
