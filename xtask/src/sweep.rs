//! `cargo xtask sweep`: runs the store's simulator over many seeds, in a fully optimized build.

use crate::Outcome;

pub(crate) fn run(args: &[String]) -> Outcome {
    let status = crate::cargo()
        .args(["run", "--profile=sweep", "--package", "luthier-store-raft"])
        .args(["--example", "sweep", "--"])
        .args(args)
        .status()
        .map_err(|e| e.to_string())?;
    status.success().then_some(()).ok_or(status.to_string())
}
