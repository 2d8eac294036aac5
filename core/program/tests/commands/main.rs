//! The commands of the example `arena`, as real processes.
#![allow(clippy::unwrap_used, reason = "tests")]

mod dev;
mod files;
mod places;
mod queues;
mod sandbox;
mod servers;
