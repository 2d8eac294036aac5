//! The flag `--queue`.

use crate::sandbox::{Sandbox, assert_has, until};
use luthier_lab::manual::block;

fn apply(name: &str, queue: &str) -> String {
    let game = format!("{{name: {name}, spec: {{queue: {queue}, command: [sleep, \"600\"]}}}}");
    format!("echo '{game}' | arena apply -")
}

#[test]
fn work_beyond_the_limit_of_its_queue_waits_while_that_of_another_runs() {
    let sandbox = Sandbox::new();
    let line = block("program-queues").text;
    let _dev = sandbox.dev(line.trim().strip_prefix("arena dev").unwrap());

    sandbox.sh(&format!("{} --wait", apply("first", "trials")));
    sandbox.sh(&apply("second", "trials"));
    sandbox.sh(&format!("{} --wait", apply("other", "team-a")));
    until("the message names the queue", || {
        sandbox.sh("arena list --state pending").contains("trials")
    });

    sandbox.sh("arena delete first; arena wait second --for running");
}

#[test]
fn server_takes_only_work_of_its_queues_and_refuses_wrong_flags() {
    let sandbox = Sandbox::new();
    let flags = "--address 127.0.0.1:0 --queue blue";
    let start = format!("arena server --data-dir s {flags}");
    assert_has(
        &sandbox.fails(2, &format!("{start},cpu=4")),
        "use cpu-millis",
    );
    assert_has(
        &sandbox.fails(1, &format!("{start} --queue blue,works=1")),
        "\"blue\" twice",
    );

    let (_server, address) = sandbox.server("s", flags);
    sandbox.connect(&address, "s");
    sandbox.sh(&apply("a", "blue"));
    assert_has(&sandbox.fails(1, &apply("b", "green")), "green");
}
