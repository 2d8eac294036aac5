//! The results of the steps, and what they skipped.

use crate::{Outcome, process::pass_through};
use luthier_lab::require;
use std::{
    process::{Command, Stdio},
    time::Instant,
};

/// The start of a reason that no installation can remove, so that it does not fail CI.
const LACKING_KERNEL: &str = "on this kernel: ";

/// The results of the steps so far.
#[derive(Default)]
pub(super) struct Report {
    skipped: Vec<String>,
    failed: Vec<String>,
}

impl Report {
    /// Runs a step, which appends the reasons for what it skips to its argument.
    #[expect(
        clippy::disallowed_methods,
        reason = "measures the real duration of each step"
    )]
    pub(super) fn step(&mut self, name: &str, work: impl FnOnce(&mut Vec<String>) -> Outcome) {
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

    /// Prints what was skipped, and returns the failures. In CI and for a release a skip is one
    /// too, or a machine without root would pass without the system tests.
    pub(super) fn summarize(mut self, is_strict: bool) -> Outcome {
        self.skipped.sort_unstable();
        self.skipped.dedup();

        println!();
        for what in &self.skipped {
            println!("skipped: {what}");
        }
        if self.skipped.is_empty() {
            println!("skipped: nothing");
        }

        // A full disk fails builds and servers with errors that do not name it.
        if !self.failed.is_empty()
            && let Err(why) = require::check_free_disk(&std::env::temp_dir())
        {
            self.failed.push(format!("a possible cause: {why}"));
        }
        if is_strict {
            let avoidable = self.skipped.iter();
            let avoidable = avoidable.filter(|what| !what.starts_with(LACKING_KERNEL));
            self.failed
                .extend(avoidable.map(|what| format!("this run may not skip {what}")));
        }
        if self.failed.is_empty() {
            Ok(())
        } else {
            Err(self.failed.join("\nxtask test: "))
        }
    }
}

/// Returns the reasons of the `SKIPPED` lines in nextest's JUnit report, which holds the output of
/// tests that passed.
pub(super) fn skips(report: &str) -> Vec<String> {
    let lines = report.split(['\n', '<', '>']);
    let reasons = lines.filter_map(|line| line.strip_prefix("SKIPPED "));
    reasons.map(|r| r.replace("&apos;", "'")).collect()
}

/// Returns the seconds and the name of each test in a JUnit report, the slowest first.
pub(super) fn slowest(report: &str) -> Vec<(f64, String)> {
    let cases = report.split("<testcase").skip(1);
    let mut tests: Vec<_> = cases.filter_map(seconds_and_name).collect();
    tests.sort_by(|a, b| b.0.total_cmp(&a.0));
    tests
}

fn seconds_and_name(case: &str) -> Option<(f64, String)> {
    let attribute = |name: &str| case.split_once(&format!(" {name}=\""))?.1.split('"').next();
    let name = format!("{} {}", attribute("classname")?, attribute("name")?);
    Some((attribute("time")?.parse().ok()?, name))
}

/// Runs a command, passes its output through, and appends the reason of each `SKIPPED` line to
/// `skipped`.
pub(super) fn run_command(command: &mut Command, skipped: &mut Vec<String>) -> Outcome {
    let mut child = command
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| e.to_string())?;
    let errors = child.stderr.take().expect("stderr should be piped");
    pass_through(errors, std::io::stderr(), |line| {
        skipped.extend(line.strip_prefix("SKIPPED ").map(str::to_owned));
    });
    let status = child.wait().map_err(|e| e.to_string())?;
    if status.success() {
        Ok(())
    } else {
        Err(status.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_that_skips(reason: &str) -> Report {
        let mut report = Report::default();
        report.step("tests", |skipped| {
            skipped.push(reason.to_owned());
            Ok(())
        });
        report
    }

    #[test]
    fn skips_are_read_from_a_junit_report() {
        let report =
            "<system-err>SKIPPED a: no root\nnot SKIPPED b\nSKIPPED c&apos;s\n</system-err>";
        assert_eq!(skips(report), ["a: no root", "c's"]);
    }

    #[test]
    fn tests_of_a_junit_report_are_sorted_by_their_time() {
        let report = r#"<testsuite name="s" time="99">
            <testcase name="a" classname="x" timestamp="t" time="9.5"/>
            <testcase name="b" classname="y" timestamp="t" time="10.0"/>"#;
        assert_eq!(slowest(report), [(10.0, "y b".into()), (9.5, "x a".into())]);
    }

    #[test]
    fn skip_for_want_of_root_fails_only_under_ci() {
        let reason = "containers: they need root";
        assert_eq!(report_that_skips(reason).summarize(false), Ok(()));
        assert_eq!(
            report_that_skips(reason).summarize(true).unwrap_err(),
            "this run may not skip containers: they need root"
        );
    }

    #[test]
    fn skip_for_want_of_a_kernel_feature_passes_under_ci() {
        let report = report_that_skips("on this kernel: huge pages");
        assert_eq!(report.summarize(true), Ok(()));
    }
}
