//! Runs the example on real machines in network namespaces, and in the simulator.
#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "../../src/main.rs"]
#[allow(dead_code, reason = "the simulator has its own main and containers")]
mod example;
mod namespaces;
mod simulation;

#[test]
fn example_has_under_80_lines() {
    assert!(include_str!("../../src/main.rs").lines().count() < 80);
}
