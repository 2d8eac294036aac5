//! `cargo xtask bench`: builds a release and runs benchmarks.
//!
//! Most benchmarks are in the crate `xtask/bench`, so that running tests never builds them. Those
//! in `STANDALONE` build only their own crate, which is quicker.

mod explore;

use crate::{
    Outcome,
    process::{root, succeed},
    tools,
};
use std::{env, fs, path::PathBuf, process::Command};

/// The variable that names the binary which `luthier-bench` starts.
pub(crate) const BINARY_ENV_VAR: &str = "LUTHIER";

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
        return succeed(&mut run);
    }
    if args.first().is_some_and(|name| name == "explore") {
        return explore::run(&args[1..]);
    }
    if args.first().is_some_and(|name| name == "fleet") {
        if args.len() == 1 {
            tools::nomad()?;
        }
        let mut run = cargo(&["run", "--release", "--package", "luthier-bench-fleet", "--"]);
        return succeed(run.args(&args[1..]));
    }

    if let Some((first, rest)) = args.split_first()
        && let Some((_, package, example)) = STANDALONE.iter().find(|(name, ..)| name == first)
    {
        let mut run = cargo(&["run", "--release", "--package", package]);
        if first == "store" {
            let peers = [
                "/usr/lib/postgresql/15/bin/psql",
                "busybox",
                "etcd-3.5",
                "pip3",
                "postgresql-15",
                "xmllint",
            ];
            tools::Plan::announce(&peers).install();
            run.env("LUTHIER_TOOLS", luthier_lab::tools_dir());
        }
        return succeed(run.args(["--example", example, "--"]).args(rest));
    }

    let (luthier, args) = split_binary(args)?;
    // A package of its own, so that the controllers have only the features of a user's operator.
    if args == ["controller"] {
        if luthier.is_none() {
            succeed(&mut release_build())?;
        }
        let server = luthier.unwrap_or_else(|| root().join("target/release/luthier"));
        let mut run = cargo(&["run", "--release", "--package", "luthier-bench-controller"]);
        return succeed(run.env(BINARY_ENV_VAR, server));
    }
    let mut build = release_build();
    let mut run = Command::new(root().join("target/release/luthier-bench"));
    if let Some(luthier) = luthier {
        build.args(["--bin", "luthier-bench"]);
        run.env(BINARY_ENV_VAR, luthier);
    }
    if args.iter().any(|name| WITH_TOOLS.contains(&name.as_str())) {
        run.env("LUTHIER_TOOLS", tools::install());
    }
    succeed(&mut build)?;
    succeed(run.args(args))
}

/// Returns the build of `luthier` and `luthier-bench`. For a single package, as in `cargo run`,
/// cargo would select other features and rebuild everything.
pub(crate) fn release_build() -> Command {
    let mut build = crate::cargo();
    build.args(["build", "--release"]).current_dir(root());
    build.args(["--package", "luthier-cli", "--package", "luthier-bench"]);
    build
}

/// Returns the prebuilt binary that `--luthier` or the environment names, and the other arguments.
pub(crate) fn split_binary(args: &[String]) -> Result<(Option<PathBuf>, Vec<String>), String> {
    let mut binary = env::var_os(BINARY_ENV_VAR).map(PathBuf::from);
    let mut others = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if arg == "--luthier" {
            binary = Some(args.next().ok_or("--luthier: expected a file")?.into());
        } else if let Some(file) = arg.strip_prefix("--luthier=") {
            binary = Some(file.into());
        } else {
            others.push(arg.clone());
        }
    }

    let binary =
        binary.map(|file| fs::canonicalize(&file).map_err(|e| format!("{}: {e}", file.display())));
    Ok((binary.transpose()?, others))
}
