//! The steps of the merge check, and of its quick form.
//!
//! Tests leave a core idle at times, so some checks run beside them. The duration printed for one
//! of those is the time spent waiting for its end.

use super::{
    Settings::Plain,
    entry_points, lightweight, package_flags,
    report::{Report, run_command},
    selection::{SYSTEM_TARGET, Selection},
    shared_builds,
    system::SystemTests,
};
use crate::{
    Outcome, api,
    background::{Background, when_idle},
    changes, differential, features, golden,
    outside::{Project, README_FEATURE, Source},
    process::{LINTS_DIR, root, succeed},
    scripts,
};
use std::{process::Command, thread};

/// The number of recorded kube-scheduler decisions that must match, which is all of them.
const MIN_MATCHING_DECISIONS: &str = "1179";

/// Runs the checks of every change.
pub(super) fn check(report: &mut Report) -> Outcome {
    let packages = Selection::workspace(&root())?.for_this_user();
    // Announced now and installed after the first tier, which must pass without the programs.
    let system = SystemTests::ordinary(&packages);
    let lints = lints(&packages)?;
    let project = Project::of_readme(&Source::new("path")?, README_FEATURE)?;

    report.step("format", |_| check_format());
    thread::scope(|threads| {
        let lints = Background::start(threads, lints);
        let manifest = Background::start(threads, vec![when_idle(&project.check())]);

        report.step("cargo test", |_| Plain.test(&[]));
        report.step("tests of further crates", |_| {
            Plain.test(&package_flags(&packages.tested))
        });
        report.step("system tests", |skipped| system.run(Plain, skipped));
        report.step("one build of each library", |_| {
            shared_builds::check(&packages)
        });
        report.step("the code that a user's crate compiles", |_| {
            entry_points::check(Plain.cargo(&[]), &root())
        });
        check_sources(report);
        compare_with_kubernetes(report);

        report.step("the README's manifest", |_| manifest.wait());
        report.step("lints", |_| lints.wait());
    });

    // After the lints, whose artifacts it reuses.
    report.step("the public API", api::check);
    Ok(())
}

/// Checks the format, and runs the lints and tests that the changes since `base` affect.
pub(super) fn check_change(base: Option<&str>, report: &mut Report) -> Outcome {
    let packages = Selection::since(&root(), base)?.for_this_user();
    if packages.tested.is_empty() {
        println!("no crate has changed");
        return Ok(());
    }
    let names = packages.tested.join(", ");
    println!("changed, or dependent on a change: {names}");

    let system = SystemTests::ordinary(&packages);
    let lints = lints(&packages)?;

    report.step("format", |_| check_format());
    thread::scope(|threads| {
        let lints = Background::start(threads, lints);
        report.step("tests", |_| Plain.test(&package_flags(&packages.tested)));
        report.step("system tests", |skipped| system.run(Plain, skipped));
        report.step("lints", |_| lints.wait());
    });

    let published = changes::published(&root())?;
    let is_published = |name: &String| published.iter().any(|package| package["name"] == *name);
    if packages.linted.iter().any(is_published) {
        report.step("the public API", api::check);
    }
    Ok(())
}

fn check_format() -> Outcome {
    succeed(&mut Plain.cargo(&["fmt", "--all", "--check"]))
}

fn lints(packages: &Selection) -> Result<Vec<Command>, String> {
    let linted = &packages.linted;
    let mut commands = vec![clippy(linted, &["--all-targets"])];

    // That flag leaves out the targets that `cargo test` does not run.
    let system = changes::with_test_target(&root(), SYSTEM_TARGET)?;
    if system.iter().any(|package| linted.contains(package)) {
        commands.push(clippy(linted, &["--test", SYSTEM_TARGET]));
    }
    Ok(commands)
}

fn clippy(packages: &[String], targets: &[&str]) -> Command {
    let mut clippy = Plain.cargo(&["clippy", "--quiet", "--keep-going"]);
    clippy.args(["--target-dir", LINTS_DIR]).args(targets);
    clippy.args(package_flags(packages));
    when_idle(clippy.args(["--", "-D", "warnings"]))
}

fn check_sources(report: &mut Report) {
    let root = &root();
    report.step("the pages' scripts", |s| scripts::javascript(root, s));
    report.step("the replay's script", |s| scripts::python(root, s));
    report.step("dependencies of the trait crates", |_| {
        lightweight::check(root)
    });
    report.step("one set of features", |_| features::check(root));
}

/// Runs the comparisons, with the programs that the test build has left.
fn compare_with_kubernetes(report: &mut Report) {
    let examples = root().join("target/debug/examples");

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
