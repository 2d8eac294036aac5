//! `dev`, and the commands for work and tokens against it.

use crate::sandbox::{Sandbox, assert_has, until};
use luthier_lab::manual::block;
use serde_json::Value;

/// A game that writes its process ID to its log.
const LASTING: &str = "name: lasting\nspec: {command: [sh, -c, 'echo $$; exec sleep 600']}\n";

fn process_of_lasting(sandbox: &Sandbox) -> String {
    sandbox.sh("arena wait lasting --for running");
    until("it has written", || {
        !sandbox.sh("arena logs lasting").is_empty()
    });
    sandbox.sh("arena logs lasting")
}

#[test]
fn commands_of_the_guide_print_what_it_shows() {
    let sandbox = Sandbox::new();
    let dev = sandbox.dev("");
    block("program-dev").assert_printed_in(&dev.log());
    block("program-applied").assert_printed_in(&sandbox.sh(&block("program-apply").text));

    sandbox.sh("cp tmp/arena-*/server.token .");
    assert_has(
        &sandbox.sh(&block("program-token").text),
        "\nteam-a--lobby ",
    );

    sandbox.sh("sed -i s/map:/mpa:/ games.yaml");
    block("program-mistake").assert_printed_in(&sandbox.fails(1, "arena apply games.yaml"));
}

#[test]
fn ctrl_c_stops_the_runs_and_removes_the_temporary_state() {
    let sandbox = Sandbox::new();
    let mut dev = sandbox.dev("");
    sandbox.write("game.yaml", LASTING);
    sandbox.sh("arena apply game.yaml");
    let process = process_of_lasting(&sandbox);

    assert!(dev.stop());

    sandbox.fails(1, &format!("kill -0 {process}"));
    assert_eq!(sandbox.sh("ls -A tmp"), "");
}

#[test]
fn work_in_a_data_directory_runs_again_at_the_next_start() {
    let sandbox = Sandbox::new();
    let mut dev = sandbox.dev("--data-dir state");
    sandbox.write("game.yaml", LASTING);
    sandbox.sh("arena apply game.yaml");
    let first = process_of_lasting(&sandbox);
    assert!(dev.stop());
    sandbox.fails(1, &format!("kill -0 {first}"));

    let _dev = sandbox.dev("--data-dir state");
    assert_ne!(process_of_lasting(&sandbox), first);
}

#[test]
fn exit_code_is_that_of_the_run_the_timeout_or_the_error() {
    let sandbox = Sandbox::new();
    let _dev = sandbox.dev("--cpu-millis 200 --label zone=north");
    let brief = "name: brief\nspec: {command: [sh, -c, 'echo a; echo b; exit 3']}";
    sandbox.write("games.yaml", format!("{LASTING}---\n{brief}"));
    sandbox.sh("arena apply - <games.yaml");

    sandbox.fails(3, "arena wait brief");
    assert_eq!(sandbox.sh("arena logs brief --follow --tail 1"), "b\n");
    assert_has(&sandbox.sh("arena list --state failed"), "failed(3)");
    sandbox.sh("arena wait lasting --for running");
    assert_eq!(sandbox.sh("echo in | arena exec lasting -- cat"), "in\n");
    sandbox.fails(7, "arena exec lasting -- sh -c 'exit 7'");
    assert_has(
        &sandbox.fails(124, "arena wait lasting --timeout 1s"),
        "lasting running",
    );
    assert_eq!(
        sandbox.fails(141, "arena exec lasting -- yes | head -1"),
        ""
    );

    assert_has(
        &sandbox.fails(1, "arena delete lasting typo"),
        "there is no work \"typo\"",
    );
    assert_has(&sandbox.sh("arena list --state running"), "lasting");
    assert_has(&sandbox.fails(2, "arena wait lasting --timeout 1d"), "720h");

    assert_eq!(sandbox.sh("arena drain dev"), "drained the agent dev\n");
    let agents = sandbox.sh("arena agents --wide");
    for cell in [" draining ", " 0.2 ", "zone=north"] {
        assert_has(&agents, cell);
    }
    sandbox.sh("arena resume dev; arena wait lasting --for running");
}

#[test]
fn wait_for_many_works_names_only_the_unfinished_and_a_refusal_spares_the_others() {
    let sandbox = Sandbox::new();
    let _dev = sandbox.dev("--cpu-millis 10000 --memory-mib 10000");
    let quick =
        (0..40).map(|number| format!("---\nname: quick-{number}\nspec: {{command: ['true']}}\n"));
    let large = format!(
        "---\nkind: leagues\nname: large\nspec: {{maps: [{}]}}\n",
        "x".repeat(2 << 20)
    );
    sandbox.write(
        "games.yaml",
        format!("{LASTING}{large}{}", String::from_iter(quick)),
    );
    assert_has(
        &sandbox.fails(1, "arena apply games.yaml"),
        "leagues/large: ",
    );

    assert_eq!(
        sandbox.sh("arena wait quick-{0..39} | grep -c succeeded"),
        "40\n"
    );
    let late = sandbox.fails(124, "arena wait lasting quick-{0..39} --timeout 3s");
    assert_has(&late, "lasting running");
    assert_has(
        &sandbox.fails(1, "arena wait typo quick-{0..39}"),
        "no work \"typo\"",
    );
    sandbox.sh("arena delete lasting quick-{0..39} --wait");
    assert_eq!(sandbox.sh("arena list --json"), "[]\n");
}

#[test]
fn control_characters_stay_visible_in_tables_json_and_errors() {
    let sandbox = Sandbox::new();
    let _dev = sandbox.dev("");
    let text = r#""\e[2J\x9b\n\u202e""#;
    let spec = format!("{{command: [{text}], map: {text}, player: {text}}}");
    sandbox.write("game.yaml", format!("name: a\nspec: {spec}"));
    sandbox.write("wrong.yaml", format!("name: a\nspec: {{{text}: 1}}"));
    sandbox.sh("arena apply game.yaml");

    // The message of a run that cannot start quotes its program.
    let failure = sandbox.sh("arena wait a || true");
    let mistake = sandbox.fails(1, "arena apply wrong.yaml");
    let tables = ["list", "describe a", "players"].map(|it| sandbox.sh(&format!("arena {it}")));
    for printed in [failure, mistake].iter().chain(&tables) {
        assert_has(printed, r"\u{1b}[2J\u{9b}\n\u{202e}");
        assert!(
            printed.is_ascii() && !printed.contains('\x1b'),
            "{printed:?}"
        );
    }

    let json = sandbox.sh("arena list --json");
    assert!(json.is_ascii() && !json.contains('\x1b'), "{json:?}");
    let works: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(works[0]["spec"]["map"], "\x1b[2J\u{9b}\n\u{202e}");
}

#[test]
fn issued_token_has_only_its_rights_until_it_is_revoked() {
    let sandbox = Sandbox::new();
    let _dev = sandbox.dev("--data-dir state");
    let token =
        |arguments: &str| format!("arena token {arguments} --token-file state/server.token");
    for command in ["token create --role reader", "token list", "backup"] {
        assert_has(
            &sandbox.fails(1, &format!("arena {command}")),
            "server.token",
        );
    }
    assert_has(
        &sandbox.fails(1, &token("create --allow write")),
        "must include `read`",
    );
    sandbox.fails(2, &token("create --role client --scope blue"));

    let create = token("create --scope blue --allow read,write --max-priority 1 --ttl 2h");
    sandbox.write("blue", sandbox.sh(&create));
    let games = "- {name: low, spec: {command: ['true'], priority: 1}}\n\
                 - {name: high, spec: {command: ['true'], priority: 2}}";
    sandbox.write("games.yaml", games);
    let refusal = sandbox.fails(1, "arena apply games.yaml --token-file blue");
    assert_has(&refusal, "allows at most 1");
    assert_eq!(
        sandbox.sh("arena list --token-file blue | cut -d' ' -f1"),
        "NAME\nlow\n"
    );
    assert_has(
        &sandbox.fails(1, "arena logs low --token-file blue"),
        "stream",
    );

    let tokens: Value = serde_json::from_str(&sandbox.sh(&token("list --json"))).unwrap();
    let id = tokens[0]["id"].as_str().unwrap();
    let table = sandbox.sh(&token("list"));
    let cells = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
    assert_eq!(cells[..5], [id, "client", "blue", "read,write", "1"]);

    sandbox.sh(&token(&format!("revoke {id}")));
    sandbox.fails(1, "arena list --token-file blue");
}

#[test]
fn completion_and_help_know_the_commands_of_the_program() {
    let sandbox = Sandbox::new();
    let script = "source <(arena completion bash); COMP_WORDS=(arena pl); COMP_CWORD=1
        _arena arena pl arena; echo ${COMPREPLY[@]}";
    assert_eq!(sandbox.sh(script), "players\n");
    assert_has(&sandbox.fails(2, "arena"), "Lists the players");
    assert_has(&sandbox.sh("arena token create --help"), "ARENA_TOKEN_FILE");
}
