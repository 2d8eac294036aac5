//! `cargo xtask differential`: compares the API server with kube-apiserver on generated requests.

use crate::{
    Outcome,
    process::{is_root, root, succeed},
    tools,
};
use std::process::Command;

/// The size of the run in `cargo xtask test`.
const SHORT_RUN: [&str; 2] = ["--count", "1000"];

pub(crate) fn run(args: &[String]) -> Outcome {
    tools::install();
    let mut build = crate::cargo();
    build.args(["build", "--package", "luthier-differential", "--bins"]);
    build.args(["--package", "luthier-apiserver", "--example", "alone"]);
    succeed(build.current_dir(root()))?;
    succeed(tester().args(args))
}

/// Makes a short run with the programs that the test build has left.
pub(crate) fn check(skipped: &mut Vec<String>) -> Outcome {
    if !is_root() {
        skipped.push("the differential test: it needs root".into());
        return Ok(());
    }
    succeed(tester().args(SHORT_RUN))
}

fn tester() -> Command {
    let built = root().join("target/debug");
    let mut command = Command::new(built.join("luthier-differential"));
    command.arg("--program").arg(built.join("examples/alone"));
    command
}
