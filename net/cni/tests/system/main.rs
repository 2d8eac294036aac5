//! Tests with the reference plugins, each in network namespaces of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

mod faults;
mod lab;
#[path = "../../src/tests/node.rs"]
mod node;
mod protocol;
mod reference;

// `node` imports these from the crate's root.
use luthier_net_cni::{Cni, CniOptions};
