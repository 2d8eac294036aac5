//! `cargo xtask test`: runs the checks that must pass before a change is merged, or released.

mod entry_points;
mod failures;
mod full;
mod lightweight;
mod merge;
mod report;
mod selection;
mod shared_builds;
mod system;

pub(crate) use selection::SYSTEM_TARGET;

use crate::{Outcome, process::root};
use luthier_lab::FULL_RUN_VARIABLE;
use report::Report;
use std::{env, process::Command};

const USAGE: &str = "usage: cargo xtask test [--quick [COMMIT] | --full [--list | PART..]]";
/// A flag of release 0.1.1, which is accepted and has no effect.
const LINT_IN_BUILD: &str = "--lint-in-build";

pub(crate) fn run(args: &[String]) -> Outcome {
    let args = args.iter().map(String::as_str);
    let args: Vec<&str> = args.filter(|arg| *arg != LINT_IN_BUILD).collect();

    let mut report = Report::default();
    match args[..] {
        [] => merge::check(&mut report)?,
        ["--quick"] => merge::check_change(None, &mut report)?,
        ["--quick", base] => merge::check_change(Some(base), &mut report)?,
        ["--full", "--list"] => return full::list(),
        ["--full", ref names @ ..] => return full::run(names),
        _ => return Err(USAGE.to_owned()),
    }

    let is_ci = env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    report.summarize(is_ci)
}

/// A way to build and run tests.
#[derive(Clone, Copy, Debug)]
enum Settings {
    /// As a plain `cargo test`.
    Plain,
    /// In a second build, with debug assertions.
    Assertions,
    /// In that second build, with the whole range of each loop.
    AllSeeds,
}

impl Settings {
    fn cargo(self, args: &[&str]) -> Command {
        let mut command = crate::cargo();
        command.args(args).current_dir(root());
        if matches!(self, Self::Assertions | Self::AllSeeds) {
            command.env("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "true");
        }
        if matches!(self, Self::AllSeeds) {
            command.env(FULL_RUN_VARIABLE, "1");
        }
        command
    }

    /// Runs `cargo test`. Without `args`, that is the README's command.
    fn test(self, args: &[&str]) -> Outcome {
        failures::run_tests(self.cargo(&["test", "--no-fail-fast"]).args(args))
    }
}

fn package_flags(packages: &[String]) -> Vec<&str> {
    packages.iter().flat_map(|p| ["--package", p]).collect()
}
