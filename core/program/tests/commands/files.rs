//! `apply`, against a server without agents.

use crate::sandbox::{Sandbox, assert_has};
use luthier_lab::Daemon;

fn start() -> (Sandbox, Daemon) {
    let sandbox = Sandbox::new();
    let (server, address) = sandbox.server("s", "--address 127.0.0.1:0");
    sandbox.connect(&address, "s");
    (sandbox, server)
}

#[test]
fn apply_creates_what_is_missing_and_updates_what_differs() {
    let (sandbox, _server) = start();
    let file = |map: &str| {
        format!(
            "name: a\nspec: {{command: [x], map: {map}}}\n---\nname: b\nspec: {{command: [x]}}\n\
             ---\nkind: leagues\nname: a\nspec: {{maps: [{map}]}}\n"
        )
    };
    for (map, first, second) in [
        ("dock", "created", "created"),
        ("dock", "unchanged", "unchanged"),
        ("mine", "updated", "unchanged"),
    ] {
        sandbox.write("all.yaml", file(map));
        let expected = format!("leagues/a {first}\na {first}\nb {second}\n");
        assert_eq!(sandbox.sh("arena apply all.yaml"), expected);
    }

    for command in [
        "list",
        "describe a",
        "list leagues",
        "describe leagues/a --json",
    ] {
        assert_has(&sandbox.sh(&format!("arena {command}")), "mine");
    }
    assert_has(
        &sandbox.fails(1, "arena list league"),
        "[\"works\", \"leagues\"]",
    );
    sandbox.sh("arena delete leagues/a a b --wait");
    assert_eq!(
        sandbox.sh("arena list --json; arena list leagues --json"),
        "[]\n[]\n"
    );
}

#[test]
fn mistake_in_any_file_is_named_and_nothing_is_written() {
    let (sandbox, _server) = start();
    sandbox.write(
        "good.json",
        r#"[{"name": "a", "spec": {"command": ["x"]}}]"#,
    );
    let wrong = "name: b\nspec:\n  command:\n  - sleep\n  - 10\n---\n\
                 kind: leagues\nname: l\nspec:\n  map: []\n";
    sandbox.write("wrong.yaml", wrong);

    let error = sandbox.fails(1, "arena apply good.json wrong.yaml");

    assert_has(&error, "wrong.yaml:5: spec.command[1]: invalid type");
    assert_has(&error, "wrong.yaml:10: spec.map: unknown field");
    assert_has(
        &sandbox.fails(1, "arena apply good.json absent"),
        "cannot read absent",
    );
    assert_eq!(sandbox.sh("arena list --json"), "[]\n");
}

#[test]
fn large_file_from_windows_is_applied_whole_although_stdout_is_closed() {
    let (sandbox, _server) = start();
    let items = (0..520).map(|n| format!("---\r\nname: g{n}\r\nspec: {{command: [é]}}\r\n"));
    let leagues =
        (0..101).map(|n| format!("--- {{kind: leagues, name: l{n}, spec: {{maps: []}}}}\r\n"));
    let text = format!("\u{feff}{}", String::from_iter(items.chain(leagues)));
    sandbox.write(
        "all.yaml",
        Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
    );

    // The reader has gone before the command starts.
    let closed = "exec 3> >(true); wait $!; arena apply all.yaml >&3";
    assert_eq!(sandbox.fails(141, closed), "");

    assert_eq!(sandbox.sh("arena list | grep -c ^g"), "520\n");
    assert_eq!(sandbox.sh("arena list leagues | grep -c ^l"), "101\n");
}

#[test]
fn mistake_that_yaml_or_a_missing_kind_has_caused_gets_a_hint() {
    let sandbox = Sandbox::new();
    let _dev = sandbox.dev("");
    sandbox.write(
        "a.yaml",
        "- {name: y, spec: {command: [x]}}\n- {name: b, spec: {maps: []}}",
    );

    let refusal = sandbox.fails(1, "arena apply a.yaml");

    assert_has(&refusal, "; put it in quotes");
    assert_has(&refusal, "; it would fit with `kind: leagues`");
}
