//! The parts of a program are in force under each command that starts a cluster.
#![allow(clippy::unwrap_used, reason = "tests")]

mod added;
mod lab;
mod replaced;
