//! Tests of the Raft store through its public API.

mod contract;
mod crashes;
mod members;
mod simulation;

/// The system allocator would take a fifth of the simulations' run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
