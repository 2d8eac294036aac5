//! The loops together, on an API server, under virtual time.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]

mod collection;
mod endpoints;
mod local_path;
mod nodes;
mod storage;
mod workloads;
mod world;
