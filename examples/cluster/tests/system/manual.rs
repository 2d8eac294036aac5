//! Runs the code blocks of the README and of `docs/`, as written, and checks their effects.
//!
//! Pages share a cluster where they can, because starting one takes most of a test's time.

mod features;
mod ingress;
mod kubelet;
mod machines;
mod one_node;
mod operations;
mod postgres;
mod programs;
mod service;
mod tutorials;
