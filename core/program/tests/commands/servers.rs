//! Servers and agents as processes of their own.

use crate::sandbox::{Sandbox, assert_has, until};
use luthier_lab::Daemon;
use serde_json::Value;
use std::net::TcpListener;

const FREE_PORT: &str = "--address 127.0.0.1:0";

fn terminate(mut daemon: Daemon) {
    daemon.signal("TERM");
    assert!(daemon.wait(), "{}", daemon.log());
}

fn scheduler(sandbox: &Sandbox) -> Option<String> {
    let servers: Vec<Value> = serde_json::from_str(&sandbox.sh("arena servers --json")).unwrap();
    let server = servers.into_iter().find(|it| it["schedules"] == true)?;
    server["address"].as_str().map(str::to_owned)
}

#[test]
fn leader_hands_over_on_sigterm_and_a_run_outlives_its_agent() {
    let sandbox = Sandbox::new();
    let (first, leader) = sandbox.server("s1", FREE_PORT);
    sandbox.connect(&leader, "s1");
    until("the first schedules", || scheduler(&sandbox).is_some());
    let join = format!("{FREE_PORT} --join {leader} --token-file s1/server.token");
    let (_second, second) = sandbox.server("s2", &join);
    let (_third, third) = sandbox.server("s3", &join);
    sandbox.connect(&format!("{second},{third}"), "s2");

    // The run also ends when a failed test has removed the file.
    sandbox.write("alive", "");
    let script = format!(
        "while [ -e {} ]; do sleep 0.1; done",
        sandbox.path("alive").display()
    );
    sandbox.write(
        "game.yaml",
        format!("name: a\nspec: {{command: [sh, -c, '{script}']}}"),
    );
    let agent = "agent --name one --data-dir one --token-file s1/agent.token";
    let first_agent = sandbox.start("one", agent, "");
    sandbox.sh("arena apply game.yaml --wait");

    assert_eq!(scheduler(&sandbox).as_ref(), Some(&leader));
    terminate(first);
    // After a kill, its term would last for several more seconds.
    assert_ne!(scheduler(&sandbox), Some(leader));

    terminate(first_agent);
    let _agent = sandbox.start("again", agent, "");
    sandbox.sh("arena exec a -- true; rm alive; arena wait a");
    let work: Value = serde_json::from_str(&sandbox.sh("arena describe a --json")).unwrap();
    assert_eq!(work["runs"], 1);
    sandbox.sh("arena delete a --wait");
}

#[test]
fn server_that_is_still_joining_exits_cleanly_on_sigterm() {
    let sandbox = Sandbox::new();
    let _first = sandbox.server("s1", FREE_PORT);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();

    let line =
        format!("server --data-dir s2 {FREE_PORT} --join {address} --token-file s1/server.token");
    let joining = sandbox.start("s2", &line, "");
    let _connection = silent.accept().unwrap();

    terminate(joining);
}

#[test]
fn backup_restores_the_work_and_errors_name_the_commands_for_that() {
    let sandbox = Sandbox::new();
    let (server, address) = sandbox.server("s", &format!("{FREE_PORT} --backup-dir saved"));
    sandbox.connect(&address, "s");
    let create =
        |name: &str| format!("echo '{{name: {name}, spec: {{command: [x]}}}}' | arena apply -");
    sandbox.sh(&create("before"));
    let saved = sandbox.sh("arena backup --token-file s/server.token");
    let file = format!("saved/{}", saved.split_whitespace().last().unwrap());
    sandbox.sh(&create("after"));
    terminate(server);
    let names = "arena list | cut -d' ' -f1";
    let flags = format!("--address {address}");
    let start = format!("arena server --data-dir s {flags}");

    let error = sandbox.fails(1, &format!("rm -r s/server; {start}"));
    assert_has(&error, "`arena restore --keys-only`");
    assert_has(&error, "`arena server --accept-loss Keys`");
    sandbox.sh(&format!("arena restore {file} --data-dir s --keys-only"));
    sandbox.sh("arena recover --data-dir s");
    let (server, _) = sandbox.server("s", &flags);
    assert_eq!(sandbox.sh(names), "NAME\nafter\nbefore\n");
    terminate(server);

    assert_has(
        &sandbox.fails(1, "arena restore saved --data-dir new"),
        "directory",
    );
    sandbox.sh(&format!("arena restore {file} --data-dir new"));
    let (server, _) = sandbox.server("new", &flags);
    assert_eq!(sandbox.sh(names), "NAME\nbefore\n");
    sandbox.sh("arena confirm-restore");
    terminate(server);

    sandbox.sh("rm -r new/store");
    let _server = sandbox.server("new", &format!("{flags} --accept-loss Store"));
    assert_eq!(sandbox.sh(names), "NAME\n");
}

#[test]
fn certificate_that_cannot_be_read_is_named_at_the_start() {
    let sandbox = Sandbox::new();
    let start = format!("arena server --data-dir s {FREE_PORT} --tls-cert a.crt --tls-key a.key");
    assert_has(&sandbox.fails(1, &start), "cannot read a.crt");
    sandbox.fails(2, &format!("{start} --tls-san example.com"));
}
