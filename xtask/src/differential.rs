//! `cargo xtask differential`: compares the API server with kube-apiserver on generated requests.

use crate::{
    Outcome,
    process::{root, succeed},
    tools,
};
use std::{path::Path, process::Command};

/// The size of the run in `cargo xtask test`.
const SHORT_RUN: [&str; 2] = ["--count", "1000"];

pub(crate) fn run(args: &[String]) -> Outcome {
    let tools = tools::install(&root().join("target"));
    let mut build = crate::cargo();
    build.args(["build", "--package", "luthier-differential", "--bins"]);
    build.args(["--package", "luthier-apiserver", "--example", "alone"]);
    succeed(build.current_dir(root()))?;
    succeed(tester(&tools.dir).args(args))
}

/// Makes a short run with the programs that the test build has left.
pub(crate) fn check(tools: &Path, skipped: &mut Vec<String>) -> Outcome {
    let is_installed = ["kube-apiserver", "etcd-3.5"]
        .iter()
        .all(|name| tools.join(name).exists());
    let can_isolate = luthier_lab::output(Command::new("unshare").args(["--net", "true"])).is_ok();
    if !is_installed || !can_isolate {
        skipped.push("the differential test: it needs root, kube-apiserver and etcd".into());
        return Ok(());
    }
    succeed(tester(tools).args(SHORT_RUN))
}

fn tester(tools: &Path) -> Command {
    let built = root().join("target/debug");
    let mut command = Command::new(built.join("luthier-differential"));
    command.env("LUTHIER_TOOLS", tools);
    command.arg("--program").arg(built.join("examples/alone"));
    command
}
