//! `cargo xtask simulate`: simulates a whole cluster over many seeds, in a release build.

use crate::Outcome;

pub(crate) fn run(args: &[String]) -> Outcome {
    let status = crate::cargo()
        .args(["run", "--release", "--package", "luthier-simulation", "--"])
        .args(args)
        .status()
        .map_err(|e| e.to_string())?;
    status.success().then_some(()).ok_or(status.to_string())
}
