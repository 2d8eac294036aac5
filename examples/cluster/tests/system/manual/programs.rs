//! The programs of the README and the tutorials, with the commands and the output that those show.

use crate::sandbox::{Sandbox, built_program};
use luthier_lab::{Daemon, manual::block, output, require};
use std::{os::unix::fs::symlink, process::Command};
use tempfile::TempDir;

fn program(name: &str) -> Command {
    let mut command = Command::new(built_program("examples/tutorials"));
    command.arg(name);
    command
}

#[test]
fn programs_of_the_readme_print_what_it_shows() {
    let printed = output(&mut program("readme_controller")).unwrap();
    block("readme-requests").assert_printed_in(&printed);

    let printed = output(&mut program("readme_embedding")).unwrap();
    assert_eq!(printed, block("readme-namespaces").text);
}

#[test]
fn orchestrator_prints_the_output_of_each_step() {
    require::programs(&["bash", "curl"]);
    let directory = TempDir::new().unwrap();
    let link = directory.path().join("farm");
    symlink(built_program("examples/tutorials"), link).unwrap();
    let bash = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-euc", &format!("PATH=$PWD:$PATH\n{script}")]);
        command.env("no_proxy", "127.0.0.1");
        command.current_dir(directory.path());
        command
    };

    let start = bash(&format!("exec {}", block("farm-dev").text));
    let mut dev = Daemon::start(start, &directory.path().join("log"), "Ready.").unwrap();
    let log = dev.log();
    let exports = Vec::from_iter(log.lines().filter(|line| line.starts_with("export "))).join("\n");

    for (step, shown) in [
        (block("farm-apply"), block("farm-applied")),
        (block("farm-agent"), block("farm-joined")),
        (block("farm-http"), block("farm-called")),
    ] {
        // A step that fails must not leave its agent behind.
        let script = format!(
            "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{exports}\n{}",
            step.text
        );
        shown.assert_printed_in(&output(&mut bash(&script)).unwrap());
    }

    dev.signal("INT");
    assert!(dev.wait());
}

#[test]
fn operator_publishes_a_site_repairs_it_and_stops_on_sigterm() {
    let sandbox = Sandbox::new();
    let line = block("operator-server").text;
    let args = Vec::from_iter(line.split_whitespace().skip(1));
    let _server = sandbox.run("server", &args, "current-context");

    let mut command = program("operator");
    command.env("KUBECONFIG", sandbox.path().join("kubeconfig"));
    let mut operator = Daemon::start(command, &sandbox.path().join("log"), "").unwrap();
    let sh = |script: &str| sandbox.sh(&format!("export KUBECONFIG=kubeconfig\n{script}"));
    sh("until kubectl get sites; do sleep 0.2; done");

    block("operator-created").assert_printed_in(&sh(&block("operator-create").text));
    block("operator-repaired").assert_printed_in(&sh(&block("operator-damage").text));

    operator.signal("TERM");
    assert!(operator.wait());
}

#[test]
fn embedded_cluster_enforces_its_rule_and_adopts_its_pod_after_a_kill() {
    let sandbox = Sandbox::new();
    let path = built_program("examples/tutorials");
    let start = || sandbox.run_other(&path, "embedding", &["embedding"], "ready, as process");

    let mut cluster = start();
    sandbox.sh("until kubectl get serviceaccount default; do sleep 0.2; done");
    block("embedding-stored").assert_printed_in(&sandbox.sh(&block("embedding-store").text));
    block("embedding-denied").assert_printed_in(&sandbox.fails(&block("embedding-deny").text));
    block("embedding-running").assert_printed_in(&sandbox.sh(&block("embedding-run").text));

    cluster.signal("KILL");
    assert!(!cluster.wait());
    sandbox.sh("rm -f ticks; until [ -s ticks ]; do sleep 0.2; done");

    let mut cluster = start();
    // The Node is still Ready from before the kill, so the worker may not have the pod yet.
    sandbox.sh("until kubectl exec clock -- /bin/true; do sleep 0.2; done");
    block("embedding-adopted").assert_printed_in(&sandbox.sh(&block("embedding-check").text));
    cluster.signal("INT");
    assert!(cluster.wait());
}
