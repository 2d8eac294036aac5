//! The step that builds and runs the system tests.

use super::{
    Settings, package_flags,
    report::{run_command, skips, slowest},
    selection::{SYSTEM_TARGET, Selection},
};
use crate::{
    Outcome,
    process::{root, succeed},
    tools,
};
use std::{env, fs, path::Path, process::Command, thread};

/// The module of the system tests that only `--full` runs.
const LARGE_TESTS: &str = "large::";
const LISTED_SLOW_TESTS: usize = 20;

/// The system tests of some packages, and the programs that they still lack.
pub(super) struct SystemTests<'a> {
    packages: &'a Selection,
    size: Size,
    installation: tools::Plan,
}

#[derive(Clone, Copy, PartialEq)]
enum Size {
    Ordinary,
    Large,
}

impl<'a> SystemTests<'a> {
    /// Selects all but the large tests, and prints what they will install.
    pub(super) fn ordinary(packages: &'a Selection) -> Self {
        Self {
            packages,
            size: Size::Ordinary,
            installation: tools::Plan::announce(&packages.programs(false)),
        }
    }

    /// Selects the large tests, and prints what they will install.
    pub(super) fn large(packages: &'a Selection) -> Self {
        Self {
            packages,
            size: Size::Large,
            installation: tools::Plan::announce(&packages.programs(true)),
        }
    }

    /// Installs the programs while it builds the tests, and runs those.
    pub(super) fn run(self, settings: Settings, skipped: &mut Vec<String>) -> Outcome {
        let packages = self.packages;
        if !packages.lacking_root.is_empty() {
            let names = packages.lacking_root.join(", ");
            skipped.push(format!("for want of root, the system tests of {names}"));
        }
        if packages.system.is_empty() {
            return Ok(());
        }

        let mut args = targets(packages);
        thread::scope(|threads| {
            // A test fails if its program could not be installed, and the others still run.
            threads.spawn(|| self.installation.install());
            if packages.starts_other_packages() {
                succeed(&mut settings.cargo(&["build", "--bins", "--examples"]))?;
            }
            succeed(settings.cargo(&["test", "--no-run"]).args(&args))
        })?;

        // The default is in the user's home, and a path in `target` may be too long for a socket.
        let image_cache = env::temp_dir().join(format!("luthier-test-{}", std::process::id()));
        let mut cargo = settings.cargo(&[]);
        cargo
            // Keeps the tests away from a cluster that is installed on this machine.
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            .env("LUTHIER_TEST_CACHE", &image_cache)
            .env("RUST_BACKTRACE", "1");

        args.push("--");
        args.extend((self.size == Size::Ordinary).then_some("--skip"));
        args.push(LARGE_TESTS);
        let outcome = run_tests(cargo, &args, self.size, skipped);
        // It exists only if a test has run real containers.
        let _ = luthier_fstree::remove(&image_cache);
        outcome
    }
}

/// Returns the arguments of `cargo test` that select the system tests of `packages`.
pub(super) fn targets(packages: &Selection) -> Vec<&str> {
    let mut args = package_flags(&packages.system);
    args.extend(["--test", SYSTEM_TARGET]);
    args
}

fn run_tests(mut cargo: Command, args: &[&str], size: Size, skipped: &mut Vec<String>) -> Outcome {
    if !tools::on_path("cargo-nextest") {
        println!("cargo-nextest is not installed, so test binaries run one after another");
        cargo.args(["test", "--no-fail-fast"]).args(args);
        // The harness would hide the SKIPPED lines of tests that pass.
        return run_command(cargo.arg("--nocapture"), skipped);
    }

    let junit = root().join("target/nextest/default/junit.xml");
    let _ = fs::remove_file(&junit);
    cargo.args(["nextest", "run"]);
    // A package may have large tests only, but a filter for those must find some.
    cargo.args((size == Size::Ordinary).then_some("--no-tests=warn"));
    // Tests of real clusters mostly wait, so there is room for two more than there are cores.
    let cores = thread::available_parallelism().map_or(1, usize::from);
    cargo.arg(format!("--test-threads={}", cores + 2));
    succeed(cargo.args(args)).and(read_junit(&junit, skipped))
}

/// Prints the slowest tests in nextest's report, and appends its skips, which nextest hides.
fn read_junit(junit: &Path, skipped: &mut Vec<String>) -> Outcome {
    let report = fs::read_to_string(junit).map_err(|e| format!("{}: {e}", junit.display()))?;
    skipped.extend(skips(&report));

    println!("the slowest system tests:");
    for (seconds, name) in slowest(&report).iter().take(LISTED_SLOW_TESTS) {
        println!("{seconds:6.0} s  {name}");
    }
    Ok(())
}
