//! A program whose store, runtime and network plugin replace the built-in ones.

use crate::lab::Lab;
use luthier_lab::Daemon;
use std::fs;

const PROGRAM: &str = env!("CARGO_BIN_EXE_replaced-parts");

#[test]
fn own_parts_run_a_pod_which_down_removes_after_a_kill() {
    let lab = Lab::new(PROGRAM, 1);
    let server = lab.script("exec own server -d node-0 --node-name only --eviction-hard=");
    let server = Daemon::start(server, &lab.dir.path().join("log"), "only is ready").unwrap();

    lab.sh(r#"
        test ! -e node-0/store
        (kubectl create configmap reserved 2>&1 || true) | grep 'this name is reserved'
        pod lasting a "trap \": >$HOME/asked; exit\" TERM; echo \$\$\$\$ >$HOME/pid; sleep 1000 & wait"
        eventually test -s pid
        test -n "$(ls node-0/own)"
        test "$(cat node-0/own-network)" = open
    "#);
    drop(server);

    // The example has the built-in runtime, as `luthier` does.
    let other = env!("CARGO_BIN_EXE_own-cluster");
    let refusal = lab.sh(&format!("! {other} down -d node-0 2>&1"));
    assert!(refusal.contains("with its own runtime"), "{refusal}");

    lab.sh(r#"
        kill -0 "$(cat pid)"
        own down -d node-0
        eventually test ! -e "/proc/$(cat pid)/cwd"
        test -e asked
        test "$(cat node-0/own-network)" = removed

        # Nothing is left, so the parts are not opened again.
        rm node-0/own-network
        own down -d node-0
        test ! -e node-0/own-network
    "#);
    let record = fs::read_to_string(lab.dir.path().join("node-0/node-flags.json")).unwrap();
    assert!(record.contains(r#""program": "own""#), "{record}");
}

#[test]
fn test_server_has_the_admission_rule() {
    let lab = Lab::new(PROGRAM, 1);
    let server = lab.script("exec own test-server --write-kubeconfig config");
    let _server = Daemon::start(server, &lab.dir.path().join("log"), "cluster is at").unwrap();

    let refusal = lab.sh("! kubectl --kubeconfig config create configmap reserved 2>&1");

    assert!(refusal.contains("this name is reserved"), "{refusal}");
}
