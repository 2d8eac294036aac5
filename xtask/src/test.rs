//! `cargo xtask test`: runs every check that must pass before a change is merged.

use crate::{
    Outcome,
    background::{Background, when_idle},
    changes, differential, features,
    outside::Project,
    process::root,
    scripts, tools,
};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::{self, Scope},
    time::Instant,
};

/// Crates that must be usable alone, with few dependencies and no Kubernetes types: the trait
/// crates, luthier-env, and one example that uses them.
const LIGHTWEIGHT_CRATES: &[&str] = &[
    "luthier-env",
    "luthier-core",
    "luthier-store",
    "luthier-sched",
    "luthier-runtime",
    "luthier-net",
    "luthier-example-own-store",
];
const PACKAGE_COUNT_LIMIT: usize = 40;
/// The number of recorded kube-scheduler decisions that must match, which is all of them.
const MIN_MATCHING_DECISIONS: &str = "1179";

pub(crate) fn run(args: &[String]) -> Outcome {
    let root = root();
    let changed = match args {
        [] => None,
        [flag] if flag == "--quick" => Some(changes::packages(&root, None)?),
        [flag, base] if flag == "--quick" => Some(changes::packages(&root, Some(base))?),
        _ => return Err("usage: cargo xtask test [--quick [COMMIT]]".to_owned()),
    };
    let scope: Vec<&str> = match &changed {
        None => vec!["--workspace"],
        Some(packages) if packages.is_empty() => {
            println!("no crate has changed");
            return Ok(());
        }
        Some(packages) => {
            println!("changed: {}", packages.join(", "));
            packages.iter().flat_map(|p| ["--package", p]).collect()
        }
    };
    thread::scope(|threads| run_steps(threads, &root, &scope, changed.is_some()))
}

/// Runs the checks of the packages that the cargo flags in `scope` select.
///
/// Most steps leave a core idle at times, so others run beside them. The duration printed for one
/// of those is the time spent waiting for its end.
fn run_steps<'s>(
    threads: &'s Scope<'s, '_>,
    root: &Path,
    scope: &[&str],
    is_quick: bool,
) -> Outcome {
    let target = root.join("target");
    let tools_dir = tools::directory(&target);
    let installation = threads.spawn(move || tools::install(&target));
    let mut report = Report::default();
    let golden = std::env::var_os("LUTHIER_GOLDEN")
        .map_or_else(|| root.join("../shared/golden"), PathBuf::from);
    let cargo = |args: &[&str]| {
        let mut c = crate::cargo();
        c.args(args).current_dir(root);
        c.env("LUTHIER_TOOLS", &tools_dir)
            .env("LUTHIER_GOLDEN", &golden)
            // Keeps the tests away from a cluster that is installed on this machine.
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            .env("RUST_BACKTRACE", "1");
        c
    };
    let start_when_idle =
        |commands: &[Command]| Background::start(threads, commands.iter().map(when_idle).collect());
    let outside = (!is_quick).then(|| {
        // At a low priority it would end last, with a chain of crates that uses one core.
        Project::create("packages", "latest")
            .map(|project| (Background::start(threads, vec![project.test()]), project))
    });
    report.step("format", |s| {
        run_command(&mut cargo(&["fmt", "--all", "--check"]), s)
    });
    report.step("lints", |s| {
        let mut clippy = cargo(&["clippy", "--all-targets"]);
        run_command(clippy.args(scope).args(["--", "-D", "warnings"]), s)
    });
    report.step("programs for the tests", |s| {
        let tools = installation.join().expect("the thread should not panic");
        s.extend(tools.missing.iter().map(|m| format!("not installed: {m}")));
        Ok(())
    });
    // These need cargo's lock on the build directory, which is free once the tests are built.
    let facade_and_docs = (!is_quick).then(|| {
        let mut docs = cargo(&["doc", "--workspace", "--no-deps", "--lib"]);
        docs.env("RUSTDOCFLAGS", "-D warnings");
        // With the features and environment of the lints, cargo reuses their metadata of each crate.
        docs.arg("--features=luthier/full,luthier-sched-kube/golden,luthier-store-raft/testing");
        let driver = Path::new(env!("CARGO")).with_file_name("clippy-driver");
        if driver.is_file() {
            docs.env("RUSTC_WORKSPACE_WRAPPER", driver);
            docs.env(
                "CLIPPY_ARGS",
                "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__",
            );
        }
        features::facade_checks(root).map(|mut commands| {
            commands.push(docs);
            start_when_idle(&commands)
        })
    });
    let nextest = tools::on_path("cargo-nextest");
    report.step("tests", |s| {
        if !nextest {
            println!("cargo-nextest is not installed, so test binaries run one after another");
            let mut test = cargo(&["test", "--no-fail-fast"]);
            return run_command(test.args(scope), s);
        }
        let junit = root.join("target/nextest/default/junit.xml");
        let _ = fs::remove_file(&junit);
        let mut nextest = cargo(&["nextest", "run", "--no-tests=warn"]);
        // Tests of real clusters mostly wait, so there is room for two more than there are cores.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        nextest.arg(format!("--test-threads={}", cores + 2));
        let result = run_command(nextest.args(scope), s);
        s.extend(skips(&fs::read_to_string(junit).unwrap_or_default()));
        result
    });
    let (Some(outside), Some(facade_and_docs)) = (outside, facade_and_docs) else {
        return report.summarize();
    };
    let doctests = nextest.then(|| {
        let test = cargo(&["test", "--doc", "--workspace", "--no-fail-fast"]);
        Background::start(threads, vec![test])
    });
    report.step("the console's script", |s| scripts::check(root, s));
    report.step("dependencies of the trait crates", |_| {
        check_lightweight(root)
    });
    report.step("one set of features", |_| features::check(root));
    report.step("recorded responses of Kubernetes", |s| {
        if !golden.join("apiserver/replay.py").is_file() {
            s.push(format!(
                "the API server's replay: no recordings in {}",
                golden.display()
            ));
            return Ok(());
        }

        let dir = golden.join("apiserver").display().to_string();
        // The test build has already built this example.
        let program = root
            .join("target/debug/examples/alone")
            .display()
            .to_string();
        let args = ["--dir", &dir, "--program", &program, "--lenient"];
        crate::golden::apiserver(&args.map(str::to_owned))
    });
    report.step("generated requests beside kube-apiserver", |s| {
        differential::check(&tools_dir, s)
    });
    report.step("recorded decisions of kube-scheduler", |s| {
        let dir = golden.join("scheduler");
        if !dir.is_dir() {
            let dir = dir.display();
            s.push(format!("the scheduler's replay: no recordings in {dir}"));
            return Ok(());
        }
        let mut replay = Command::new(root.join("target/debug/examples/golden"));
        replay.arg("--dir").arg(dir);
        run_command(replay.args(["--at-least", MIN_MATCHING_DECISIONS]), s)
    });
    if let Some(doctests) = doctests {
        report.step("examples in the docs", |s| doctests.wait(s));
    }
    report.step("each feature of the facade, and rustdoc", |s| {
        facade_and_docs?.wait(s)
    });
    report.step("the README's examples, from packaged crates", |s| {
        let (examples, _project) = outside?;
        examples.wait(s)
    });
    report.summarize()
}

/// The results of the steps so far.
#[derive(Default)]
struct Report {
    skipped: Vec<String>,
    failed: Vec<String>,
}

impl Report {
    /// Runs a step, which appends the reasons for what it skips to its argument.
    #[expect(
        clippy::disallowed_methods,
        reason = "measures the real duration of each step"
    )]
    fn step(&mut self, name: &str, work: impl FnOnce(&mut Vec<String>) -> Outcome) {
        println!("\n== {name}");
        let started = Instant::now();
        let result = work(&mut self.skipped);
        println!(
            "== {name}: {} after {} s",
            if result.is_ok() { "ok" } else { "FAILED" },
            started.elapsed().as_secs()
        );
        self.failed
            .extend(result.err().map(|why| format!("{name}: {why}")));
    }

    fn summarize(self) -> Outcome {
        let Self {
            mut skipped,
            failed,
        } = self;
        println!();
        skipped.sort_unstable();
        skipped.dedup();
        for what in &skipped {
            println!("skipped: {what}");
        }
        if skipped.is_empty() {
            println!("skipped: nothing");
        }
        if failed.is_empty() {
            Ok(())
        } else {
            Err(failed.join("\nxtask test: "))
        }
    }
}

/// Returns the reasons of the `SKIPPED` lines in nextest's JUnit report, which holds the output of
/// tests that passed.
fn skips(report: &str) -> Vec<String> {
    let lines = report.split(['\n', '<', '>']);
    let reasons = lines.filter_map(|line| line.strip_prefix("SKIPPED "));
    reasons.map(|r| r.replace("&apos;", "'")).collect()
}

/// Runs a command, passes its output through, and appends the reason of each `SKIPPED` line to
/// `skipped`.
fn run_command(command: &mut Command, skipped: &mut Vec<String>) -> Outcome {
    let mut child = command
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| e.to_string())?;
    let mut lines = BufReader::new(child.stderr.take().expect("stderr should be piped"));
    let (mut line, mut out) = (vec![], std::io::stderr());
    while lines.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
        let _ = out.write_all(&line);
        if let Some(reason) = String::from_utf8_lossy(&line)
            .trim_end()
            .strip_prefix("SKIPPED ")
        {
            skipped.push(reason.to_owned());
        }
        line.clear();
    }
    let status = child.wait().map_err(|e| e.to_string())?;
    if status.success() {
        Ok(())
    } else {
        Err(status.to_string())
    }
}

/// Checks that the `LIGHTWEIGHT_CRATES` have few dependencies, none of them a Kubernetes crate.
fn check_lightweight(root: &Path) -> Outcome {
    let mut violations = vec![];
    for name in LIGHTWEIGHT_CRATES {
        let args = [
            "tree",
            "--edges",
            "normal",
            "--prefix",
            "none",
            "--package",
            name,
        ];
        let out = crate::cargo()
            .args(args)
            .current_dir(root)
            .output()
            .map_err(|e| e.to_string())?;
        let tree = String::from_utf8_lossy(&out.stdout);
        let mut packages: Vec<&str> = tree.lines().map(|l| l.trim_end_matches(" (*)")).collect();
        packages.sort_unstable();
        packages.dedup();
        println!("{name}: {} packages", packages.len());
        if !out.status.success() || packages.len() >= PACKAGE_COUNT_LIMIT {
            violations.push(format!(
                "{name} has {} packages; it must have fewer than {PACKAGE_COUNT_LIMIT}",
                packages.len()
            ));
        }
        violations.extend(
            packages
                .iter()
                .filter(|p| p.starts_with("k8s-") || p.starts_with("kube"))
                .map(|p| format!("{name} pulls in {p}")),
        );
    }
    if violations.is_empty() {
        Ok(())
    } else {
        Err(violations.join("; "))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn skips_are_read_from_a_junit_report() {
        let report =
            "<system-err>SKIPPED a: no root\nnot SKIPPED b\nSKIPPED c&apos;s\n</system-err>";
        assert_eq!(super::skips(report), ["a: no root", "c's"]);
    }
}
