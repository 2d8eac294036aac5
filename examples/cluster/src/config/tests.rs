//! Tests of configuration files, through the parser of the command line.

use crate::{args::Server, cli::Command, invocation::Invocation};
use std::fs;

/// Parses `luthier WORDS --config FILE`. The texts after the first are drop-ins.
fn parse(words: &str, texts: &[&str]) -> Result<Command, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    fs::write(&file, texts[0]).unwrap();
    fs::create_dir(dir.path().join("config.yaml.d")).unwrap();
    for (n, text) in texts.iter().enumerate().skip(1) {
        fs::write(dir.path().join(format!("config.yaml.d/{n}.yaml")), text).unwrap();
    }
    let line = format!("luthier {words} --config {}", file.display());
    let parsed = Invocation::parse(line.split(' ').map(Into::into).collect());
    parsed.map(|i| i.cli.command).map_err(|e| e.to_string())
}

fn server(words: &str, texts: &[&str]) -> Server {
    match parse(words, texts).unwrap() {
        Command::Server(server) => server,
        other => panic!("{other:?}"),
    }
}

#[test]
fn file_sets_flags_with_values_as_written() {
    let text = "\u{feff}---\r\nnode-name: 010 # a\r\ndisable-scheduler: Yes\r\ncluster-init: false\r\n\
                host-programs: no\r\ntls-san:\r\n- a\r\n- 'b'\r\nmax-pods:\r\ndebug: true\r\n---\r\n";
    let args = server("server", &[text]);
    assert_eq!(args.node.node_name.unwrap(), "010");
    assert!(args.disable_scheduler && !args.clustering.cluster_init && !args.node.host_programs);
    assert_eq!(args.tls_san, ["a", "b"]);
    assert_eq!(args.node.max_pods, 110);
    assert!(server("server", &["# nothing"]).tls_san.is_empty());
}

#[test]
fn drop_ins_replace_or_append_and_the_command_line_wins() {
    let texts = ["{tls-san: [a], max-pods: 1}", "{tls-san+: b, max-pods: 2}"];
    let args = server("server", &texts);
    assert_eq!(
        (args.tls_san.concat(), args.node.max_pods),
        ("ab".into(), 2)
    );
    assert_eq!(server("server --tls-san c", &texts).tls_san, ["c"]);
}

#[test]
fn file_can_supply_a_required_flag() {
    let refusal = parse("install agent", &[""]).unwrap_err();
    assert!(refusal.contains("--server"), "{refusal}");
    parse("agent", &["server: https://a:6443"]).unwrap();
    parse("install agent", &["server: https://a:6443"]).unwrap();
}

#[test]
fn mistake_in_a_file_is_reported_with_its_line() {
    for (text, expected) in [
        ("max-pod: 1", "line 1: `max-pod` is not a flag"),
        ("\nmax-pods: many", "line 2 sets `max-pods`"),
        ("max-pods: [1, 2]", "line 1 sets `max-pods`"),
        (
            "max-pods: 1\nmax-pods: 2",
            "line 2: `max-pods` is given twice",
        ),
        ("cluster-init: maybe", "expected true or false"),
        ("node-label:\n  a: b", "line 2: expected a flag's value"),
        ("max-pods=1", "expected `flag-name: value`"),
        ("mtu: 1\n---\nmtu: 2", "only one YAML document"),
    ] {
        let error = parse("server", &[text]).unwrap_err();
        assert!(
            error.contains(expected) && error.contains("config.yaml"),
            "{error}"
        );
    }
}
