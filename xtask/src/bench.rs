//! `cargo xtask bench`: a release build, and what it can do. The measuring is in `bench/`, so that tests never wait for that build.
//! Those named in `ALONE` build only their own crates, which takes less.

use crate::{Outcome, test::root};
use std::process::Command;

/// What is measured without the rest, and the crate and its example that do it.
const ALONE: &[(&str, &str, &str)] = &[
    ("sched", "luthier-sched", "speed"),
    ("store", "luthier-store-etcd", "beside-etcd"),
];

pub(crate) fn run(args: &[String]) -> Outcome {
    let cargo = |args: &[&str]| {
        let mut command = crate::cargo();
        command.args(args).current_dir(root());
        command
    };
    let alone = args.split_first().and_then(|(first, rest)| {
        let (_, package, example) = ALONE.iter().find(|(name, ..)| name == first)?;
        let mut run = cargo(&["run", "--release", "--package", package]);
        run.args(["--example", example, "--"]).args(rest);
        Some(vec![run])
    });
    let steps = alone.unwrap_or_else(|| {
        let both = ["--package", "luthier-cli", "--package", "luthier-bench"];
        // Not `cargo run`: for one package alone cargo would choose other features, and build everything again
        let mut run = Command::new(root().join("target/release/luthier-bench"));
        run.args(args);
        vec![
            cargo(&[&["build", "--release"][..], &both[..]].concat()),
            run,
        ]
    });
    for mut step in steps {
        let status = step.status().map_err(|e| e.to_string())?;
        if !status.success() {
            return Err(status.to_string());
        }
    }
    Ok(())
}
