//! Tests of `.ci/run` and of git's settings, on a small project with the real Cargo.

use crate::{process::root, test_repository::Repository};
use std::{
    fs::{self, File, Permissions},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::PathBuf,
    process::Command,
    time::Duration,
};

/// Like the real one, this xtask has a library, includes a page, and starts a finished example.
const XTASK: &str = r#"
use std::process::Command;
fn main() {
    assert!(xtask::WORKS, "broken library");
    assert!(include_str!("../page.md") == "right", "wrong page");
    Command::new("cargo").args(["build", "--examples"]).status().unwrap();
    Command::new("target/debug/examples/demo").status().expect("missing example");
}"#;
/// Under `INTERRUPT`, this linker leaves an empty example and kills the whole run.
const LINKER: &str = r#"#!/bin/sh
cc "$@" || exit
for arg; do
    case "$INTERRUPT $previous $arg" in "1 -o "*/examples/*) : >"$arg" && kill -9 0 ;; esac
    previous=$arg
done"#;
const MANIFEST: &str = "[workspace]\n[package]\nname = 'xtask'\nedition = '2024'\n";
const BROKEN_LIBRARY: &str = "pub const WORKS: bool = false;";

fn project() -> Repository {
    let project = Repository::new();
    for name in [".ci/run", ".gitattributes"] {
        project.write(name, &fs::read_to_string(root().join(name)).unwrap());
    }
    project.write(".cargo/config.toml", "alias.xtask = 'run --'");
    project.write("Cargo.toml", MANIFEST);
    project.write("src/main.rs", XTASK);
    project.write("src/lib.rs", "pub const WORKS: bool = true;");
    project.write("examples/demo.rs", "fn main() {}");
    project.write("page.md", "right");
    project.commit();
    project
}

fn warm_project() -> Repository {
    let project = project();
    assert_run(&mut ci(&project), true, &["cold, since nothing is kept"]);
    project
}

fn kept(project: &Repository) -> PathBuf {
    project.path().with_file_name("kept")
}

fn ci(project: &Repository) -> Command {
    let mut bash = project.command("bash");
    bash.arg(".ci/run").env("LUTHIER_CI_DIR", kept(project));
    bash.env_remove("CARGO_TARGET_DIR");
    bash
}

#[track_caller]
fn assert_run(command: &mut Command, passes: bool, texts: &[&str]) -> String {
    let output = command.output().unwrap();
    let log = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.success(), passes, "{log}");
    for text in texts {
        assert!(log.contains(text), "no `{text}` in {log}");
    }
    log
}

#[test]
fn run_from_another_clone_compiles_nothing_and_finds_no_old_report() {
    let project = warm_project();
    let report = kept(&project).join("checkout/target/junit.xml");
    fs::write(&report, "").unwrap();

    project.git(&["clone", "--no-local", "--depth=1", ".", "../clone"]);
    let clone = project.path().with_file_name("clone");
    let log = assert_run(ci(&project).current_dir(clone), true, &[", warm"]);
    assert!(!log.contains("Compiling"), "{log}");
    assert!(!report.exists());
}

#[test]
fn broken_library_changed_page_and_removed_example_each_fail_a_warm_run() {
    let project = warm_project();
    for (file, text, failure) in [
        ("src/lib.rs", Some(BROKEN_LIBRARY), "broken library"),
        ("page.md", Some("wrong"), "wrong page"),
        ("examples/demo.rs", None, "missing example"),
    ] {
        match text {
            Some(text) => project.write(file, text),
            None => project.git(&["rm", file]),
        }
        project.commit();
        assert_run(&mut ci(&project), false, &[", warm", failure]);

        project.git(&["reset", "--hard", "HEAD~"]);
        assert_run(&mut ci(&project), true, &[", warm"]);
    }
}

#[test]
fn uncommitted_change_is_tested_in_place() {
    let project = warm_project();
    project.write("src/lib.rs", BROKEN_LIBRARY);
    assert_run(&mut ci(&project), false, &["uncommitted", "broken library"]);
}

#[test]
fn run_that_is_killed_while_linking_leaves_its_builds_until_the_machine_restarts() {
    let project = project();
    let config = "alias.xtask = 'run --'\ntarget.'cfg(unix)'.linker = './linker'";
    project.write(".cargo/config.toml", config);
    project.write("linker", LINKER);
    fs::set_permissions(project.path().join("linker"), Permissions::from_mode(0o755)).unwrap();
    project.commit();
    let interrupt = |start| {
        let mut ci = ci(&project);
        assert_run(ci.env("INTERRUPT", "1").process_group(0), false, &[start]);
    };

    interrupt(", cold");
    assert_run(&mut ci(&project), true, &[", warm"]);

    // The example is linked again although its source is as in the last whole build.
    project.write("examples/demo.rs", "fn main() { println!(\"other\") }");
    project.commit();
    interrupt(", warm");
    project.git(&["reset", "--hard", "HEAD~"]);
    assert_run(&mut ci(&project), true, &[", warm"]);

    fs::write(kept(&project).join("unfinished"), "another boot").unwrap();
    assert_run(&mut ci(&project), true, &[", cold", "has restarted"]);
}

#[test]
fn run_starts_empty_if_the_kept_files_are_in_doubt() {
    let project = warm_project();
    let assert_cold = |command: &mut Command, why| {
        assert_run(command, true, &[", cold", why, "Compiling"]);
    };

    fs::remove_file(kept(&project).join("settings")).unwrap();
    assert_cold(&mut ci(&project), "checkout was interrupted");

    let built = File::open(kept(&project).join("checkout/target/debug/xtask")).unwrap();
    let modified = built.metadata().unwrap().modified().unwrap();
    built
        .set_modified(modified + Duration::from_hours(24))
        .unwrap();
    assert_cold(&mut ci(&project), "clock");

    assert_cold(ci(&project).env("LUTHIER_CI_MAX_MEGABYTES", "0"), "exceed");

    project.write("Cargo.toml", &format!("{MANIFEST}[profile.dev]\ndebug = 0"));
    project.commit();
    assert_cold(&mut ci(&project), "settings");
    assert_cold(ci(&project).env("RUSTFLAGS", "--cfg=other"), "settings");
}

#[test]
fn run_passes_without_a_directory_and_leaves_one_with_other_files_alone() {
    let project = project();
    assert_run(ci(&project).env("LUTHIER_CI_DIR", ""), true, &["is empty"]);

    project.write("../kept/checkout/notes", "");
    assert_run(&mut ci(&project), true, &["holds other files"]);
    assert!(kept(&project).join("checkout/notes").exists());
}

#[test]
fn clone_with_crlf_conversion_has_the_committed_bytes() {
    let project = project();
    project.git(&["clone", "--config=core.autocrlf=true", ".", "../clone"]);
    for name in [".ci/run", "src/main.rs"] {
        let cloned = fs::read(project.path().join("../clone").join(name)).unwrap();
        assert_eq!(cloned, fs::read(project.path().join(name)).unwrap());
    }
}
