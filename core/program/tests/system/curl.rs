//! The HTTP API of real servers, as curl sees it.

use crate::sandbox::{Sandbox, assert_has, until};
use luthier_lab::{
    manual::{Block, block},
    require,
};
use serde_json::Value;
use std::{collections::BTreeMap, fs};

/// The start of each script. A proxy of the machine must not get the requests.
const PRELUDE: &str = r#"export no_proxy='*' CURL_CA_BUNDLE=server/ca.crt ARENA=https://$ARENA_SERVERS
export AUTH="Authorization: Bearer $(cat server/client.token)"
"#;

/// Follows the work on `server`, and adds the events to the file `events` until that server ends.
fn watch(sandbox: &Sandbox, server: &str, query: &str) {
    let url = format!("https://{server}/v1/works?watch=true{query}");
    sandbox.sh(&format!(
        r#"{PRELUDE} curl -sN -H "$AUTH" '{url}' >>events 2>&1 </dev/null &"#
    ));
}

fn events(sandbox: &Sandbox) -> String {
    fs::read_to_string(sandbox.path("events")).unwrap_or_default()
}

#[test]
fn requests_of_the_guide_create_change_and_delete_a_work() {
    require::program("curl");
    let sandbox = Sandbox::new();
    let (_server, address) = sandbox.server("server", "--address 127.0.0.1:0");
    sandbox.connect(&address, "server");
    let agent = "agent --name a --data-dir a --token-file server/agent.token";
    let _agent = sandbox.start("agent", agent, "");
    watch(&sandbox, &address, "");
    until("the watch has begun", || !events(&sandbox).is_empty());
    let run = |script: Block| sandbox.sh(&format!("{PRELUDE}{}", script.text));

    assert_has(&run(block("http-create")), r#""map":"dust""#);
    sandbox.sh("arena wait duel --for running");
    assert_has(&run(block("http-change")), r#""map":"mars""#);

    until("the run has stopped", || {
        events(&sandbox).contains("DELETED")
    });
    block("http-events").assert_printed_in(&events(&sandbox));
    assert!(sandbox.sh(&block("tenants-token").text).starts_with("L1."));
}

#[test]
fn watch_that_resumes_after_a_kill_of_its_server_has_the_last_state_of_each_work() {
    require::program("curl");
    let sandbox = Sandbox::new();
    let (mut first, doomed) = sandbox.server("server", "--address 127.0.0.1:0");
    let join = format!("--address 127.0.0.1:0 --join {doomed} --token-file server/server.token");
    let (_second, survivor) = sandbox.server("second", &join);
    let _third = sandbox.server("third", &join);
    sandbox.connect(&survivor, "server");
    let apply = |numbers: &str, map: &str| {
        let item = format!("- {{name: w%s, spec: {{command: [x], map: {map}}}}}\\n");
        sandbox.sh(&format!("printf -- '{item}' {numbers} | arena apply -"));
    };

    watch(&sandbox, &doomed, "");
    apply("{1..40}", "dust");
    until("the watch has begun", || {
        events(&sandbox).contains("BOOKMARK")
    });
    first.signal("KILL");
    first.wait();
    apply("{21..60}", "mars");
    sandbox.sh("arena delete w{1..10}");

    // The kill may have cut the last line short.
    let parse = |text: String| Vec::from_iter(text.lines().flat_map(serde_json::from_str::<Value>));
    let before = parse(events(&sandbox));
    let cursor = before
        .iter()
        .rev()
        .find_map(|it| it["cursor"].as_str())
        .unwrap();
    sandbox.sh("echo >>events");
    watch(&sandbox, &survivor, &format!("&since={cursor}"));

    until("the watch has caught up with the list", || {
        let mut watched = BTreeMap::new();
        for event in parse(events(&sandbox)) {
            watched.insert(
                event["name"].as_str().unwrap_or_default().to_owned(),
                event["object"].clone(),
            );
        }
        let watched = Vec::from_iter(watched.into_values().filter(Value::is_object));
        let listed: Vec<Value> = serde_json::from_str(&sandbox.sh("arena list --json")).unwrap();
        listed.len() == 50 && watched == listed
    });
}
