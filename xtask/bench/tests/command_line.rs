//! The built program, as `cargo xtask bench` calls it.

use std::{
    path::Path,
    process::{Command, Output},
};

#[test]
fn overload_without_a_duration_is_rejected_instead_of_passing() {
    let mut bench = Command::new(env!("CARGO_BIN_EXE_luthier-bench"));
    let output = bench.args(["overload", "--seconds=0"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--seconds"));
}

#[test]
fn cluster_of_two_nodes_finishes_each_phase() {
    let shape = ["--service-endpoints=4", "--jobs=2"];
    let Some(output) = cluster(&[shape, ["--skip=rest", "--phase-seconds=240"]].concat()) else {
        return;
    };
    assert!(output.status.success(), "{output:?}");

    let text = String::from_utf8_lossy(&output.stdout);
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    for figure in [
        "create: pods 22 ",
        "create: added memory for a pod ",
        "create: p99 of lists ",
        "probe: p99 from creation to binding ",
        "scale: CPU time for a pod ",
        "update: CPU time for a pod ",
        "restart: objects changed ",
        "delete: CPU time for a pod ",
    ] {
        assert!(text.contains(figure), "no `{figure}` in {text}");
    }
}

#[test]
fn cluster_phase_that_exceeds_its_limit_fails_the_run() {
    // If no earlier phase takes a second, `rest` does.
    let Some(output) = cluster(&["--phase-seconds=1"]) else {
        return;
    };
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stdout).contains("DID NOT FINISH"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("did not finish in 1s"));
}

/// Runs the benchmark `cluster` at a small size, if this machine can.
fn cluster(flags: &[&str]) -> Option<Output> {
    let bench = Path::new(env!("CARGO_BIN_EXE_luthier-bench"));
    if std::env::var_os("LUTHIER").is_none() && !bench.with_file_name("luthier").exists() {
        eprintln!("SKIPPED: the luthier binary has not been built");
        return None;
    }

    if luthier_lab::find_program("setpriv").is_none() {
        eprintln!("SKIPPED: setpriv is not installed");
        return None;
    }
    // As root the benchmark makes a network namespace, which a container may forbid.
    if nix::unistd::geteuid().is_root()
        && let Err(why) = luthier_lab::isolate()
    {
        eprintln!("SKIPPED: {why}");
        return None;
    }

    let mut command = Command::new(bench);
    command.args([
        "cluster",
        "--systems=luthier",
        "--nodes=2",
        "--pods-per-node=10",
    ]);
    Some(
        command
            .args(flags)
            .output()
            .expect("the benchmark should start"),
    )
}
