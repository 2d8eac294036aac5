//! The loops together, on an API server, under virtual time.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]

mod collection;
mod endpoints;
mod faults;
mod local_path;
mod nodes;
mod outages;
mod ownership;
mod reclaiming;
mod storage;
mod workload_faults;
mod workloads;
mod world;
