//! `cargo xtask test`: runs the checks that must pass before a change is merged.

mod lightweight;
mod report;

use crate::{
    Outcome,
    background::{Background, when_idle},
    changes, differential, features, golden,
    outside::Project,
    process::root,
    release_checks, scripts, tools,
};
use report::{Report, run_command, skips};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread::{self, Scope},
};

const USAGE: &str = "usage: cargo xtask test [--quick [COMMIT] | [--lint-in-build] [--full]]";
const LINT_IN_BUILD: &str = "--lint-in-build";
/// The number of recorded kube-scheduler decisions that must match, which is all of them.
const MIN_MATCHING_DECISIONS: &str = "1179";
/// The module of the tests that only `--full` runs.
const LARGE_TESTS: &str = "large::";

/// The extent of a run.
#[derive(Debug, PartialEq, Eq)]
enum Tier {
    /// Format, and the lints and tests of these packages.
    Quick(Vec<String>),
    /// The checks of every change.
    Standard,
    /// Also the checks that take long and rarely fail alone.
    Full,
}

pub(crate) fn run(args: &[String]) -> Outcome {
    let root = root();
    let lints_in_build = args.iter().any(|arg| arg == LINT_IN_BUILD);
    let args = args.iter().map(String::as_str);
    let args: Vec<&str> = args.filter(|arg| *arg != LINT_IN_BUILD).collect();
    let tier = match args[..] {
        [] => Tier::Standard,
        ["--full"] => Tier::Full,
        ["--quick", ..] if lints_in_build => return Err(USAGE.to_owned()),
        ["--quick"] => Tier::Quick(changes::affected(&root, None)?),
        ["--quick", base] => Tier::Quick(changes::affected(&root, Some(base))?),
        _ => return Err(USAGE.to_owned()),
    };

    if let Tier::Quick(packages) = &tier {
        if packages.is_empty() {
            println!("no crate has changed");
            return Ok(());
        }
        println!("changed, or dependent on a change: {}", packages.join(", "));
    }

    let run = Run {
        tools: tools::directory(&root.join("target")),
        is_ci: env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str())),
        has_nextest: tools::on_path("cargo-nextest"),
        image_cache: env::temp_dir().join(format!("luthier-test-{}", std::process::id())),
        root,
        tier,
        lints_in_build,
    };
    let report = thread::scope(|threads| run.steps(threads));
    // It exists only if a test has run real containers.
    let _ = luthier_fstree::remove(&run.image_cache);
    report.summarize(run.is_ci)
}

/// The settings of one run.
struct Run {
    root: PathBuf,
    tools: PathBuf,
    /// The cache of clusters with containers. A path in `target` may be too long for its sockets.
    image_cache: PathBuf,
    tier: Tier,
    /// Whether clippy compiles the tests, which saves a second analysis of every crate. Other cargo
    /// commands cannot reuse those artifacts, so it suits a checkout that is built only once.
    lints_in_build: bool,
    is_ci: bool,
    has_nextest: bool,
}

impl Run {
    /// Runs the steps of the tier.
    ///
    /// Most steps leave a core idle at times, so others run beside them. The duration printed for
    /// one of those is the time spent waiting for its end.
    fn steps<'s>(&self, threads: &'s Scope<'s, '_>) -> Report {
        let mut report = Report::default();
        let is_full = self.tier == Tier::Full;
        let target = self.root.join("target");
        let installation = threads.spawn(move || tools::install(&target));
        let outside = is_full.then(|| {
            // At a low priority it would end last, with a chain of crates that uses one core.
            Project::create("packages", "latest")
                .map(|project| (Background::start(threads, vec![project.test()]), project))
        });

        report.step("format", |s| {
            run_command(&mut self.cargo(&["fmt", "--all", "--check"]), s)
        });
        report.step("lints", |s| run_command(&mut self.lints(), s));
        report.step("programs for the tests", |s| {
            let tools = installation.join().expect("the thread should not panic");
            s.extend(tools.missing.iter().map(|m| format!("the set-up of {m}")));
            Ok(())
        });

        // These need cargo's lock on the build directory, which is free once the tests are built.
        let facade_and_docs = is_full.then(|| {
            features::facade_checks(&self.root).map(|mut commands| {
                commands.push(self.rustdoc());
                Background::start(threads, commands.iter().map(when_idle).collect())
            })
        });
        report.step("tests", |s| self.tests(s));
        if matches!(self.tier, Tier::Quick(_)) {
            return report;
        }

        // Without nextest, `cargo test` has run them.
        let doctests = self.has_nextest.then(|| {
            let test = self.cargo(&["test", "--doc", "--workspace", "--no-fail-fast"]);
            Background::start(threads, vec![test])
        });
        self.check_sources(&mut report);
        self.compare_with_kubernetes(&mut report);

        if let Some(doctests) = doctests {
            report.step("examples in the docs", |s| doctests.wait(s));
        }
        if let Some(checks) = facade_and_docs {
            report.step("each feature of the facade, and rustdoc", |s| {
                checks?.wait(s)
            });
        }
        if let Some(outside) = outside {
            report.step("the README's examples, from packaged crates", |s| {
                let (examples, _project) = outside?;
                examples.wait(s)
            });
        }
        if is_full {
            check_promises(&mut report);
        }
        report
    }

    fn lints(&self) -> Command {
        if self.lints_in_build {
            // `--all-targets` would also link each library and binary as a benchmark.
            let mut build = self.cargo(&["build", "--lib", "--bins", "--tests", "--examples"]);
            build.arg("--keep-going").args(self.scope());
            return build;
        }

        let mut clippy = self.cargo(&["clippy", "--all-targets"]);
        clippy.args(self.scope()).args(["--", "-D", "warnings"]);
        clippy
    }

    fn tests(&self, skipped: &mut Vec<String>) -> Outcome {
        let mut filter = vec!["--"];
        if self.tier != Tier::Full {
            filter.extend(["--skip", LARGE_TESTS]);
        }

        if !self.has_nextest {
            println!("cargo-nextest is not installed, so test binaries run one after another");
            let mut test = self.cargo(&["test", "--no-fail-fast"]);
            // The harness would hide the SKIPPED lines of tests that pass.
            filter.extend(self.is_ci.then_some("--nocapture"));
            return run_command(test.args(self.scope()).args(filter), skipped);
        }

        let junit = self.root.join("target/nextest/default/junit.xml");
        let _ = fs::remove_file(&junit);
        let mut nextest = self.cargo(&["nextest", "run", "--no-tests=warn"]);
        // Tests of real clusters mostly wait, so there is room for two more than there are cores.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        nextest.arg(format!("--test-threads={}", cores + 2));
        run_command(nextest.args(self.scope()).args(filter), skipped)
            .and(read_skips(&junit, skipped))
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
        report.step("generated requests beside kube-apiserver", |s| {
            differential::check(&self.tools, s)
        });
        report.step("recorded decisions of kube-scheduler", |s| {
            let mut replay = Command::new(examples.join("golden"));
            replay.arg("--dir").arg(golden::recordings_dir("scheduler"));
            run_command(replay.args(["--at-least", MIN_MATCHING_DECISIONS]), s)
        });
    }

    fn rustdoc(&self) -> Command {
        let mut docs = self.cargo(&["doc", "--workspace", "--no-deps", "--lib"]);
        docs.env("RUSTDOCFLAGS", "-D warnings");

        // With the features and environment of `cargo clippy`, cargo reuses its metadata.
        docs.arg("--features=luthier/full,luthier-sched-kube/golden,luthier-store-raft/testing");
        if clippy_driver().is_file() {
            compile_with_clippy(&mut docs);
        }
        docs
    }

    /// Returns the cargo flags that select the packages to check.
    fn scope(&self) -> Vec<&str> {
        match &self.tier {
            Tier::Quick(packages) => packages.iter().flat_map(|p| ["--package", p]).collect(),
            Tier::Standard | Tier::Full => vec!["--workspace"],
        }
    }

    fn cargo(&self, args: &[&str]) -> Command {
        let mut command = crate::cargo();
        command.args(args).current_dir(&self.root);
        command
            .env("LUTHIER_TOOLS", &self.tools)
            // Keeps the tests away from a cluster that is installed on this machine.
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            // The default is in the user's home.
            .env("LUTHIER_TEST_CACHE", &self.image_cache)
            .env("RUST_BACKTRACE", "1");
        if self.lints_in_build {
            compile_with_clippy(&mut command);
        }
        command
    }
}

/// Gives a cargo command the environment that `cargo clippy -- -D warnings` gives `cargo check`.
fn compile_with_clippy(cargo: &mut Command) {
    cargo.env("RUSTC_WORKSPACE_WRAPPER", clippy_driver());
    cargo.env(
        "CLIPPY_ARGS",
        "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__",
    );
}

fn clippy_driver() -> PathBuf {
    Path::new(env!("CARGO")).with_file_name("clippy-driver")
}

/// Checks the dependencies, the oldest Rust and the public API.
fn check_promises(report: &mut Report) {
    // Advisories come from the network and appear without a change here: `cargo xtask deny`.
    report.step("licences and sources of the dependencies", |_| {
        release_checks::deny(&["bans", "licenses", "sources"].map(str::to_owned))
    });
    report.step("the oldest Rust", |_| {
        if release_checks::runs_oldest_rust() {
            println!("the steps above have used it");
            return Ok(());
        }
        release_checks::msrv(&[])
    });
    report.step("the public API since the last release", |skipped| {
        let program = release_checks::SEMVER_CHECKS;
        if !tools::on_path(program) {
            skipped.push(format!("the API's comparison: {program} is not installed"));
            return Ok(());
        }
        release_checks::semver(&[])
    });
}

/// Appends the skips in nextest's report. Without the report they would go unnoticed.
fn read_skips(junit: &Path, skipped: &mut Vec<String>) -> Outcome {
    let report = fs::read_to_string(junit).map_err(|e| format!("{}: {e}", junit.display()))?;
    skipped.extend(skips(&report));
    Ok(())
}
