//! Benchmarks that start `luthier`, as `cargo xtask bench` calls them.

use luthier::env::Env;
use luthier_lab::require;
use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

#[test]
fn cluster_of_two_nodes_finishes_each_phase() {
    let shape = ["--service-endpoints=4", "--jobs=2"];
    let output = cluster(&[shape, ["--skip=rest", "--phase-seconds=240"]].concat());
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
    let output = cluster(&["--phase-seconds=1"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stdout).contains("DID NOT FINISH"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("did not finish in 1s"));
}

#[tokio::test]
async fn churn_finishes_a_round_and_its_node_stops_when_it_is_killed() {
    require::program("busybox");
    let mut command = bench();
    let command = command.args(["churn", "--minutes=1"]);
    let mut bench = command.stderr(Stdio::piped()).spawn().unwrap();

    let mut stderr = BufReader::new(bench.stderr.take().unwrap());
    let mut log = String::new();
    while !log.contains("after round 1:") {
        assert!(stderr.read_line(&mut log).unwrap() > 0, "{log}");
    }
    bench.kill().unwrap();
    bench.wait().unwrap();

    // A zombie has an empty command line.
    let pid = log
        .lines()
        .find_map(|line| line.strip_prefix("  the node is process "));
    let path = format!("/proc/{}/cmdline", pid.unwrap());
    let env = Env::real();
    let stopped = async {
        while fs::read(&path).is_ok_and(|line| !line.is_empty()) {
            env.sleep(Duration::from_millis(50)).await;
        }
    };
    env.timeout(Duration::from_secs(120), stopped)
        .await
        .unwrap();
}

/// Returns the command for a benchmark that starts `luthier`.
fn bench() -> Command {
    require::root();
    require::programs(&["ip", "setpriv"]);
    let bench = Path::new(env!("CARGO_BIN_EXE_luthier-bench"));
    assert!(
        std::env::var_os("LUTHIER").is_some() || bench.with_file_name("luthier").exists(),
        "this test needs the luthier binary: run `cargo build`"
    );

    luthier_lab::isolate().expect("root should be able to create a network namespace");
    Command::new(bench)
}

/// Runs the benchmark `cluster` at a small size.
fn cluster(flags: &[&str]) -> Output {
    let mut command = bench();
    command.args([
        "cluster",
        "--systems=luthier",
        "--nodes=2",
        "--pods-per-node=10",
    ]);
    command
        .args(flags)
        .output()
        .expect("the benchmark should start")
}
