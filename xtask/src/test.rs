//! `cargo xtask test`: runs the checks that must pass before a change is merged.

mod entry_points;
mod lightweight;
mod report;
mod selection;

pub(crate) use selection::SYSTEM_TARGET;

use crate::{
    Outcome,
    background::{Background, when_idle},
    changes, differential, differential_controllers, features, golden, lowest_versions,
    outside::Project,
    process::{LINTS_DIR, is_root, root, succeed},
    release_checks, scripts, semver, tools,
};
use luthier_lab::{FULL_RUN_VARIABLE, require};
use report::{Report, run_command, skips, slowest};
use selection::Selection;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread::{self, Scope},
};

const USAGE: &str = "usage: cargo xtask test [--quick [COMMIT] | --full]";
/// A flag of release 0.1.1, which is accepted and has no effect.
const LINT_IN_BUILD: &str = "--lint-in-build";
/// The number of recorded kube-scheduler decisions that must match, which is all of them.
const MIN_MATCHING_DECISIONS: &str = "1179";
/// The module of the system tests that only `--full` runs.
const LARGE_TESTS: &str = "large::";
const LISTED_SLOW_TESTS: usize = 20;

/// The extent of a run.
#[derive(Debug, PartialEq, Eq)]
enum Extent {
    /// Format, and the lints and tests that a change affects.
    Quick,
    /// The checks of every change.
    Standard,
    /// Also all seeds, debug assertions, and the checks that take long and rarely fail alone.
    Full,
}

pub(crate) fn run(args: &[String]) -> Outcome {
    let root = root();
    let args = args.iter().map(String::as_str);
    let args: Vec<&str> = args.filter(|arg| *arg != LINT_IN_BUILD).collect();
    let (extent, mut packages) = match args[..] {
        [] => (Extent::Standard, Selection::workspace(&root)?),
        ["--full"] => (Extent::Full, Selection::workspace(&root)?),
        ["--quick"] => (Extent::Quick, Selection::since(&root, None)?),
        ["--quick", base] => (Extent::Quick, Selection::since(&root, Some(base))?),
        _ => return Err(USAGE.to_owned()),
    };

    if extent == Extent::Quick {
        if packages.tested.is_empty() {
            println!("no crate has changed");
            return Ok(());
        }
        let names = packages.tested.join(", ");
        println!("changed, or dependent on a change: {names}");
    }

    let privileged = if is_root() {
        vec![]
    } else {
        packages.remove_privileged()
    };
    let run = Run {
        privileged,
        image_cache: env::temp_dir().join(format!("luthier-test-{}", std::process::id())),
        root,
        extent,
        packages,
    };
    let report = thread::scope(|threads| run.steps(threads));
    // A full disk fails builds and servers with errors that do not name it.
    let disk = require::check_free_disk(&env::temp_dir());
    // It exists only if a test has run real containers.
    let _ = luthier_fstree::remove(&run.image_cache);
    let is_ci = env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    report.summarize(is_ci).map_err(|failures| match disk {
        Ok(()) => failures,
        Err(why) => format!("{failures}\nxtask test: a possible cause: {why}"),
    })
}

/// The settings of one run.
struct Run {
    root: PathBuf,
    /// The cache of clusters with containers. A path in `target` may be too long for its sockets.
    image_cache: PathBuf,
    extent: Extent,
    packages: Selection,
    /// The packages whose system tests this user cannot run.
    privileged: Vec<String>,
}

impl Run {
    /// Runs the steps.
    ///
    /// Tests leave a core idle at times, so some checks run beside them. The duration printed for
    /// one of those is the time spent waiting for its end.
    fn steps<'s>(&self, threads: &'s Scope<'s, '_>) -> Report {
        let mut report = Report::default();
        let is_full = self.extent == Extent::Full;
        // Announced now and installed after the first tier, which must pass without them.
        let installation = tools::Plan::announce(&self.packages.programs(is_full));
        let outside = is_full.then(|| {
            // At a low priority it would end last, with a chain of crates that uses one core.
            Project::create("packages", "latest")
                .map(|project| (Background::start(threads, vec![project.test()]), project))
        });

        report.step("format", |_| {
            succeed(&mut self.cargo(&["fmt", "--all", "--check"]))
        });
        let lints = self.start_lints(threads);
        if self.extent != Extent::Quick {
            report.step("cargo test", |_| self.tests(&[]));
        }
        report.step("tests of further crates", |_| {
            self.tests(&self.packages.tested)
        });

        report.step("system tests", |s| self.system_tests(installation, s));
        if self.extent == Extent::Quick {
            report.step("lints", |_| lints?.wait());
            return report;
        }

        report.step("the code that a user's crate compiles", |_| {
            entry_points::check(self.cargo(&[]), &self.root)
        });
        let facade_and_docs = is_full.then(|| {
            features::facade_checks(&self.root).map(|mut commands| {
                commands.push(self.rustdoc());
                Background::start(threads, commands.iter().map(when_idle).collect())
            })
        });
        self.check_sources(&mut report);
        self.compare_with_kubernetes(&mut report);
        report.step("lints", |_| lints?.wait());

        if let Some(checks) = facade_and_docs {
            report.step("each feature of the facade, and rustdoc", |_| {
                checks?.wait()
            });
        }
        if let Some(outside) = outside {
            report.step("the README's examples, from packaged crates", |_| {
                let (examples, _project) = outside?;
                examples.wait()
            });
        }
        if is_full {
            // It compares times, so it follows the checks that run in the background.
            report.step(
                "generated histories beside Kubernetes' controllers",
                differential_controllers::check,
            );
            check_promises(&mut report);
        }
        report
    }

    fn start_lints<'s>(&self, threads: &'s Scope<'s, '_>) -> Result<Background<'s>, String> {
        let mut commands = vec![self.clippy(&["--all-targets"])];

        // That flag leaves out the targets that `cargo test` does not run.
        let system = changes::with_test_target(&self.root, SYSTEM_TARGET)?;
        let linted = &self.packages.linted;
        if system.iter().any(|package| linted.contains(package)) {
            commands.push(self.clippy(&["--test", SYSTEM_TARGET]));
        }
        Ok(Background::start(threads, commands))
    }

    fn clippy(&self, targets: &[&str]) -> Command {
        let mut clippy = crate::cargo();
        clippy.args(["clippy", "--quiet", "--keep-going"]);
        clippy.args(["--target-dir", LINTS_DIR]).args(targets);
        clippy.args(package_flags(&self.packages.linted));
        clippy.args(["--", "-D", "warnings"]);
        when_idle(clippy.current_dir(&self.root))
    }

    /// Runs `cargo test` for `packages`, or without any, as the README does.
    fn tests(&self, packages: &[String]) -> Outcome {
        let mut test = self.cargo(&["test", "--no-fail-fast"]);
        succeed(test.args(package_flags(packages)))
    }

    /// Installs the programs of the system tests while it builds those, and runs them.
    fn system_tests(&self, installation: tools::Plan, skipped: &mut Vec<String>) -> Outcome {
        if !self.privileged.is_empty() {
            let names = self.privileged.join(", ");
            skipped.push(format!("for want of root, the system tests of {names}"));
        }
        if self.packages.system.is_empty() {
            return Ok(());
        }

        let mut targets = package_flags(&self.packages.system);
        targets.extend(["--test", SYSTEM_TARGET]);

        thread::scope(|threads| {
            // A test fails if its program could not be installed, and the others still run.
            threads.spawn(|| installation.install());
            if self.packages.starts_other_packages() {
                succeed(&mut self.cargo(&["build", "--bins", "--examples"]))?;
            }
            succeed(self.cargo(&["test", "--no-run"]).args(&targets))
        })?;

        targets.push("--");
        if self.extent != Extent::Full {
            targets.extend(["--skip", LARGE_TESTS]);
        }
        if !tools::on_path("cargo-nextest") {
            println!("cargo-nextest is not installed, so test binaries run one after another");
            let mut test = self.system_cargo(&["test", "--no-fail-fast"]);
            // The harness would hide the SKIPPED lines of tests that pass.
            return run_command(test.args(targets).arg("--nocapture"), skipped);
        }

        let junit = self.root.join("target/nextest/default/junit.xml");
        let _ = fs::remove_file(&junit);
        let mut nextest = self.system_cargo(&["nextest", "run", "--no-tests=warn"]);
        // Tests of real clusters mostly wait, so there is room for two more than there are cores.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        nextest.arg(format!("--test-threads={}", cores + 2));
        succeed(nextest.args(targets)).and(read_junit(&junit, skipped))
    }

    fn check_sources(&self, report: &mut Report) {
        let root = &self.root;
        report.step("the console's script", |s| scripts::javascript(root, s));
        report.step("the replay's script", |s| scripts::python(root, s));
        report.step("dependencies of the trait crates", |_| {
            lightweight::check(root)
        });
        report.step("one set of features", |_| features::check(root));
    }

    /// Runs the comparisons, with the programs that the test build has left.
    fn compare_with_kubernetes(&self, report: &mut Report) {
        let examples = self.root.join("target/debug/examples");

        report.step("recorded responses of Kubernetes", |_| {
            let program = examples.join("alone").display().to_string();
            golden::apiserver(&["--program", &program, "--lenient"].map(str::to_owned))
        });
        report.step(
            "generated requests beside kube-apiserver",
            differential::check,
        );
        report.step("recorded decisions of kube-scheduler", |s| {
            let mut replay = Command::new(examples.join("golden"));
            replay.arg("--dir").arg(golden::recordings_dir("scheduler"));
            run_command(replay.args(["--at-least", MIN_MATCHING_DECISIONS]), s)
        });
    }

    fn rustdoc(&self) -> Command {
        let mut docs = crate::cargo();
        docs.args(["doc", "--workspace", "--no-deps", "--lib"]);
        docs.env("RUSTDOCFLAGS", "-D warnings");
        docs.current_dir(&self.root);
        docs
    }

    fn cargo(&self, args: &[&str]) -> Command {
        let mut command = crate::cargo();
        command.args(args).current_dir(&self.root);
        if self.extent == Extent::Full {
            command.env(FULL_RUN_VARIABLE, "1");
            command.env("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "true");
        }
        command
    }

    fn system_cargo(&self, args: &[&str]) -> Command {
        let mut command = self.cargo(args);
        command
            // Keeps the tests away from a cluster that is installed on this machine.
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            // The default is in the user's home.
            .env("LUTHIER_TEST_CACHE", &self.image_cache)
            .env("RUST_BACKTRACE", "1");
        command
    }
}

fn package_flags(packages: &[String]) -> Vec<&str> {
    packages.iter().flat_map(|p| ["--package", p]).collect()
}

/// Checks the dependencies, the oldest Rust and the public API.
fn check_promises(report: &mut Report) {
    // Advisories come from the network and appear without a change here: `cargo xtask deny`.
    report.step("licences and sources of the dependencies", |_| {
        release_checks::deny(&["bans", "licenses", "sources"].map(str::to_owned))
    });
    report.step("the lowest versions of the dependencies", |_| {
        lowest_versions::run(&[])
    });
    report.step("the oldest Rust", |_| {
        if release_checks::runs_oldest_rust() {
            println!("the steps above have used it");
            return Ok(());
        }
        release_checks::msrv(&[])
    });
    report.step("the public API since the last release", |skipped| {
        let program = semver::PROGRAM;
        if !tools::on_path(program) {
            skipped.push(format!("the API's comparison: {program} is not installed"));
            return Ok(());
        }
        semver::run(&[])
    });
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
