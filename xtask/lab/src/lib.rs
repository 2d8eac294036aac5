//! Hosts in network namespaces, images made from this machine's programs, a registry,
//! oversized requests, a browser, and polling.
//!
//! The end-to-end tests, the benchmarks and the conformance runner build their clusters from
//! these. Nothing here has a route out of its namespaces, or changes the machine's own network.

mod browser;
mod cluster;
pub mod containerd;
pub mod damage;
pub mod dockerd;
mod extent;
mod image;
pub mod kubelet;
mod machine;
pub mod manual;
pub mod namespace;
mod network;
pub mod oversized;
mod pace;
pub mod postgres;
mod process;
mod registry;
pub mod require;
mod user;
pub mod wait;
mod wireguard_go;

pub use browser::Browser;
pub use cluster::{Cluster, Families, Runtime};
pub use extent::{FULL_RUN_VARIABLE, few_or_all};
pub use image::Image;
pub use machine::NO_STANDARD_PATHS;
pub use network::{Network, Topology, isolate, within};
pub use process::{Daemon, find_program, output, tools_dir};
pub use registry::Registry;
pub use user::{User, is_root};
pub use wireguard_go::WireGuardGo;

/// The result of a step whose failure ends the run.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
