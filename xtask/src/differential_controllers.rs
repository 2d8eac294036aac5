//! `cargo xtask differential-controllers`: compares the controllers with Kubernetes' on generated
//! histories. The test is in the crate `xtask/bench`, whose control planes and nodes it uses.

use crate::{
    Outcome,
    bench::{self, BINARY_ENV_VAR},
    process::{is_root, root, succeed},
    tools,
};
use std::{path::Path, process::Command};

/// The size of the run in `cargo xtask test --full`. Ten histories have every kind of load.
const SHORT_RUN: [&str; 4] = ["--count", "10", "--parallel", "5"];

pub(crate) fn run(args: &[String]) -> Outcome {
    let (luthier, args) = bench::split_binary(args)?;
    let Some(luthier) = luthier else {
        succeed(&mut bench::release_build())?;
        let luthier = root().join("target/release/luthier");
        return succeed(tester("release", &luthier).args(args));
    };

    // With the features of the whole workspace, the libraries of the test build are reused.
    let mut build = crate::cargo();
    build.args(["build", "--workspace", "--bin", "luthier-bench"]);
    succeed(build.current_dir(root()))?;
    succeed(tester("debug", &luthier).args(args))
}

/// Makes a short run in the dev profile.
pub(crate) fn check(skipped: &mut Vec<String>) -> Outcome {
    if !is_root() {
        skipped.push("the differential test of the controllers: it needs root".into());
        return Ok(());
    }

    let mut build = crate::cargo();
    build.args([
        "build",
        "--workspace",
        "--bin=luthier",
        "--bin=luthier-bench",
    ]);
    succeed(build.current_dir(root()))?;
    succeed(tester("debug", &root().join("target/debug/luthier")).args(SHORT_RUN))
}

fn tester(profile: &str, luthier: &Path) -> Command {
    let mut command = Command::new(root().join(format!("target/{profile}/luthier-bench")));
    command
        .arg("differential-controllers")
        .env(BINARY_ENV_VAR, luthier);
    command.env("LUTHIER_TOOLS", tools::install());
    command
}
