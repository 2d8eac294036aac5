//! Tests of both runtimes that need no root.
#![allow(clippy::unwrap_used, reason = "tests")]

mod clauses;
mod contract;
mod killed_agent;
mod process;
mod test_node;
