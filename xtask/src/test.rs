//! `cargo xtask test`: everything that must hold before a change lands, in one build.

use crate::{Outcome, changes, features, tools};
use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

/// The crates that a stranger may take alone, and an example of it: light, and without any Kubernetes type.
const LIGHT: &[&str] = &[
    "luthier-env",
    "luthier-core",
    "luthier-store",
    "luthier-sched",
    "luthier-runtime",
    "luthier-net",
    "luthier-example-own-store",
];
const MOST_PACKAGES: usize = 40;
/// The areas of records that are replayed here, and how many of their scenarios must pass. `cargo xtask golden apiserver` has them all.
const REPLAYED: (&str, &str) = ("authz,crud,discovery,patch,ssa,validation", "297");
/// How many recorded decisions of kube-scheduler must be ours too: all.
const DECISIONS: &str = "1179";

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
        reason = "a developer's tool tells real time"
    )]
    let mut step = |name: &str, work: &mut dyn FnMut(&mut Vec<String>) -> Outcome| {
        println!("\n== {name}");
        let begun = Instant::now();
        let result = work(&mut skipped);
        println!(
            "== {name}: {} after {} s",
            if result.is_ok() { "ok" } else { "FAILED" },
            begun.elapsed().as_secs()
        );
        failed.extend(result.err().map(|why| format!("{name}: {why}")));
    };
    let cargo = |args: &[&str]| {
        let mut c = crate::cargo();
        c.args(args).current_dir(&root);
        c.env("LUTHIER_TOOLS", &tools.dir)
            .env("LUTHIER_GOLDEN", &golden)
            .env("RUST_BACKTRACE", "1");
        c
    };
    step("format", &mut |s| {
        watch(&mut cargo(&["fmt", "--all", "--check"]), s)
    });
    step("lints", &mut |s| {
        let mut clippy = cargo(&["clippy", "--all-targets"]);
        watch(clippy.args(&scope).args(["--", "-D", "warnings"]), s)
    });
    let nextest = tools::on_path("cargo-nextest");
    step("tests", &mut |s| {
        if !nextest {
            println!("cargo-nextest is not installed, so test binaries run one after another");
            let mut test = cargo(&["test", "--no-fail-fast"]);
            return watch(test.args(&scope), s);
        }
        let report = root.join("target/nextest/default/junit.xml");
        let _ = fs::remove_file(&report);
        let mut nextest = cargo(&["nextest", "run", "--no-tests=warn"]);
        let result = watch(nextest.args(&scope), s);
        s.extend(skips(&fs::read_to_string(report).unwrap_or_default()));
        result
    });
    if changed.is_some() {
        return summarize(skipped, &failed);
    }
    if nextest {
        step("examples in the docs", &mut |s| {
            let mut test = cargo(&["test", "--doc", "--workspace", "--no-fail-fast"]);
            watch(&mut test, s)
        });
    }
    step("light crates stay light", &mut |_| light(&root));
    step("one set of features", &mut |_| features::check(&root));
    step("docs", &mut |s| {
        watch(
            cargo(&["doc", "--workspace", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"),
            s,
        )
    });
    step("recorded answers of Kubernetes", &mut |s| {
        if !golden.join("apiserver").is_dir() {
            s.push(format!(
                "the API server's replay: no records in {}",
                golden.display()
            ));
            return Ok(());
        }
        let (areas, passed) = REPLAYED;
        let dir = golden.join("apiserver").display().to_string();
        // built with the tests
        let program = root
            .join("target/debug/examples/alone")
            .display()
            .to_string();
        let args = [
            "--dir",
            &dir,
            "--program",
            &program,
            "--area",
            areas,
            "--at-least",
            passed,
        ];
        crate::golden::apiserver(&args.map(str::to_owned))
    });
    step("recorded decisions of kube-scheduler", &mut |s| {
        let dir = golden.join("scheduler");
        if !dir.is_dir() {
            let dir = dir.display();
            s.push(format!("the scheduler's replay: no records in {dir}"));
            return Ok(());
        }
        let mut replay = Command::new(root.join("target/debug/examples/golden"));
        replay.arg("--dir").arg(dir);
        watch(replay.args(["--at-least", DECISIONS]), s)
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

/// The folder of the workspace.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask lies in the workspace")
        .to_owned()
}

/// Runs a command, shows what it prints, and keeps the lines in which tests say that they did not run.
fn watch(command: &mut Command, skipped: &mut Vec<String>) -> Outcome {
    let mut child = command
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| e.to_string())?;
    let mut lines = BufReader::new(child.stderr.take().expect("it is piped"));
    let (mut line, mut out) = (vec![], std::io::stderr());
    while lines.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
        let _ = out.write_all(&line);
        if let Some(said) = String::from_utf8_lossy(&line)
            .trim_end()
            .strip_prefix("SKIPPED ")
        {
            skipped.push(said.to_owned());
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

/// Few packages and no Kubernetes in what a stranger must compile.
fn light(root: &Path) -> Outcome {
    let mut wrong = vec![];
    for name in LIGHT {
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
        if !out.status.success() || packages.len() >= MOST_PACKAGES {
            wrong.push(format!(
                "{name} has {} packages, {MOST_PACKAGES} are too many",
                packages.len()
            ));
        }
        wrong.extend(
            packages
                .iter()
                .filter(|p| p.starts_with("k8s-") || p.starts_with("kube"))
                .map(|p| format!("{name} pulls in {p}")),
        );
    }
    if wrong.is_empty() {
        Ok(())
    } else {
        Err(wrong.join("; "))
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
