//! A dev-dependency of every crate, and a default member of the workspace, without code.
//!
//! Cargo resolves features for the packages that a command selects, so `cargo test -p X` would
//! build its own variant of tokio and of everything above it. This manifest lists every library of
//! the workspace with every feature in use, which makes `cargo run` and all test builds share one
//! set of artifacts. `cargo xtask test` checks that the list is complete.
