//! `cargo xtask bench`: builds a release and runs benchmarks.
//!
//! Most benchmarks are in the crate `xtask/bench`, so that running tests never builds them. Those
//! in `STANDALONE` build only their own crate, which is quicker.

use crate::{Outcome, process::root, tools};
use std::process::Command;

/// Benchmarks that are examples of another crate: name, package and example.
pub(crate) const STANDALONE: &[(&str, &str, &str)] = &[
    ("sched", "luthier-sched", "speed"),
    ("store", "luthier-store-etcd", "beside-etcd"),
];

/// Benchmarks that run Kubernetes' own programs.
const WITH_TOOLS: [&str; 3] = ["api-peer", "cluster", "pods"];

pub(crate) fn run(args: &[String]) -> Outcome {
    let cargo = |args: &[&str]| {
        let mut command = crate::cargo();
        command.args(args).current_dir(root());
        command
    };
    // A package of its own, because an example is built with the libraries of all tests.
    if args == ["wireguard"] {
        let mut run = cargo(&["run", "--release", "--package", "luthier-bench-wireguard"]);
        return crate::process::succeed(&mut run);
    }

    let standalone = args.split_first().and_then(|(first, rest)| {
        let (_, package, example) = STANDALONE.iter().find(|(name, ..)| name == first)?;
        let mut run = cargo(&["run", "--release", "--package", package]);
        run.args(["--example", example, "--"]).args(rest);
        Some(vec![run])
    });
    let mut steps = standalone.unwrap_or_else(|| {
        let both = ["--package", "luthier-cli", "--package", "luthier-bench"];
        // Not `cargo run`: for a single package, cargo would select other features and rebuild
        // everything.
        let mut run = Command::new(root().join("target/release/luthier-bench"));
        run.args(args);
        if args.iter().any(|name| WITH_TOOLS.contains(&name.as_str())) {
            run.env("LUTHIER_TOOLS", tools::install());
        }
        vec![
            cargo(&[&["build", "--release"][..], &both[..]].concat()),
            run,
        ]
    });
    steps.iter_mut().try_for_each(crate::process::succeed)
}
