//! `cargo xtask simulate` and `cargo xtask sweep`: optimized builds of the two simulators.

use crate::{Outcome, process::succeed};

/// Simulates a whole cluster over many seeds.
pub(crate) fn cluster(args: &[String]) -> Outcome {
    run(&["--release", "--package=luthier-simulation"], args)
}

/// Simulates the Raft store over many seeds.
pub(crate) fn store(args: &[String]) -> Outcome {
    let target = [
        "--profile=sweep",
        "--package=luthier-store-raft",
        "--example=sweep",
    ];
    run(&target, args)
}

fn run(target: &[&str], args: &[String]) -> Outcome {
    succeed(crate::cargo().arg("run").args(target).arg("--").args(args))
}
