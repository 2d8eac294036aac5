//! `cargo xtask test`: runs every check that must pass before a change is merged.

use crate::{Outcome, changes, differential, features, outside, process::root, scripts, tools};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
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
    let tools = tools::install(&root.join("target"));
    let mut skipped: Vec<String> = tools
        .missing
        .iter()
        .map(|m| format!("not installed: {m}"))
        .collect();
    let mut failed = vec![];
    let golden = std::env::var_os("LUTHIER_GOLDEN")
        .map_or_else(|| root.join("../shared/golden"), PathBuf::from);
    #[expect(
        clippy::disallowed_methods,
        reason = "measures the real duration of each step"
    )]
    let mut step = |name: &str, work: &mut dyn FnMut(&mut Vec<String>) -> Outcome| {
        println!("\n== {name}");
        let started = Instant::now();
        let result = work(&mut skipped);
        println!(
            "== {name}: {} after {} s",
            if result.is_ok() { "ok" } else { "FAILED" },
            started.elapsed().as_secs()
        );
        failed.extend(result.err().map(|why| format!("{name}: {why}")));
    };
    let cargo = |args: &[&str]| {
        let mut c = crate::cargo();
        c.args(args).current_dir(&root);
        c.env("LUTHIER_TOOLS", &tools.dir)
            .env("LUTHIER_GOLDEN", &golden)
            // Keeps the tests away from a cluster that is installed on this machine.
            .env("LUTHIER_CONFIG_FILE", "/dev/null")
            .env("RUST_BACKTRACE", "1");
        c
    };
    // This build shares nothing with the others, and uses the time in which they leave a core idle.
    let mut outside = changed.is_none().then(outside::Background::start);
    step("format", &mut |s| {
        run_command(&mut cargo(&["fmt", "--all", "--check"]), s)
    });
    step("lints", &mut |s| {
        let mut clippy = cargo(&["clippy", "--all-targets"]);
        run_command(clippy.args(&scope).args(["--", "-D", "warnings"]), s)
    });
    let nextest = tools::on_path("cargo-nextest");
    step("tests", &mut |s| {
        if !nextest {
            println!("cargo-nextest is not installed, so test binaries run one after another");
            let mut test = cargo(&["test", "--no-fail-fast"]);
            return run_command(test.args(&scope), s);
        }
        let report = root.join("target/nextest/default/junit.xml");
        let _ = fs::remove_file(&report);
        let mut nextest = cargo(&["nextest", "run", "--no-tests=warn"]);
        // Tests of real clusters mostly wait, so there is room for two more than there are cores.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        nextest.arg(format!("--test-threads={}", cores + 2));
        let result = run_command(nextest.args(&scope), s);
        s.extend(skips(&fs::read_to_string(report).unwrap_or_default()));
        result
    });
    if changed.is_some() {
        return summarize(skipped, &failed);
    }
    if nextest {
        step("examples in the docs", &mut |s| {
            let mut test = cargo(&["test", "--doc", "--workspace", "--no-fail-fast"]);
            run_command(&mut test, s)
        });
    }
    step("the console's script", &mut |s| scripts::check(&root, s));
    step("dependencies of the trait crates", &mut |_| {
        check_lightweight(&root)
    });
    step("one set of features", &mut |_| features::check(&root));
    step("each feature of the facade", &mut |_| {
        features::check_facade(&root)
    });
    step("docs", &mut |s| {
        run_command(
            cargo(&["doc", "--workspace", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"),
            s,
        )
    });
    step("recorded responses of Kubernetes", &mut |s| {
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
    step("generated requests beside kube-apiserver", &mut |s| {
        differential::check(&tools.dir, s)
    });
    step("recorded decisions of kube-scheduler", &mut |s| {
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
    step("the README's examples, from packaged crates", &mut |_| {
        outside.take().map_or(Ok(()), |started| started?.wait())
    });
    summarize(skipped, &failed)
}

fn summarize(mut skipped: Vec<String>, failed: &[String]) -> Outcome {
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
