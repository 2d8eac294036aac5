//! Tests of the `luthier` binary that need neither root nor another program.
#![allow(clippy::unwrap_used, reason = "tests")]

mod install;
mod manual;
mod named;
mod one_node;
mod refusals;
mod workdir;
