//! Tests of the orchestrator and of its parts.

mod contracts;
mod simulation;
