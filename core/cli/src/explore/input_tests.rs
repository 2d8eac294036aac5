//! Tests of reading scenarios, of the choice of the Deployment, and of the replay command.

use super::{
    hints::Hints,
    scenario::{Scenario, read_all},
};
use crate::{
    args::explore::Explore,
    cli::{Command, Root},
};
use clap::Parser;
use std::{fs, path::Path, time::Duration};

const STEP: &str = "apiVersion: kuttl.dev/v1beta1\nkind: TestStep\n";

pub(super) fn flags(scenario: &str, rest: &str) -> Explore {
    let words = ["luthier", "explore", scenario]
        .into_iter()
        .chain(rest.split(' '));
    match Root::try_parse_from(words).unwrap().command {
        Command::Explore(flags) => *flags,
        other => panic!("{other:?}"),
    }
}

pub(super) fn write_files(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    folder
}

/// Reads a folder with `files`. The error's paths are relative to it.
pub(super) fn read(files: &[(&str, &str)], rest: &str) -> Result<Vec<Scenario>, String> {
    let folder = write_files(files);
    let root = format!("{}/", folder.path().display());
    read_all(&flags(&root, rest)).map_err(|why| why.to_string().replace(&root, ""))
}

fn map(name: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{ name: {name} }}\n")
}

fn deployment(name: &str, pod: &str) -> String {
    format!(
        "---\napiVersion: apps/v1\nkind: Deployment\nmetadata: {{ name: {name} }}\nspec: {{ template: {{ spec: {{ {pod} }} }} }}\n"
    )
}

#[test]
fn files_form_steps_by_their_numbers_and_take_their_roles_from_their_names() {
    let includes = format!("{STEP}apply: [shared]\nerror: [other.yaml]\ncommands: []");
    let files = [
        ("10-b.yaml", &*map("last")),
        ("2-a.yml", &map("first")),
        ("2-a.yml~", "a backup"),
        ("02-Assert-ready.yaml", &map("asserted")),
        ("2-assertive.yaml", &map("second")),
        ("2-folder/errors.yaml", &map("absent")),
        ("2-step.yaml", &includes),
        ("shared/x.yaml", &map("third")),
        ("other.yaml", &map("gone")),
        ("3_typo.yaml", &map("unused")),
    ];
    let scenario = read(&files, "-- op").unwrap().remove(0);

    let names = scenario.steps.iter().map(|step| {
        [&step.apply, &step.assert, &step.errors]
            .map(|objects| Vec::from_iter(objects.iter().map(|it| it.name())).join(" "))
    });
    assert_eq!(
        Vec::from_iter(names),
        [
            ["first second third", "asserted", "absent gone"],
            ["last", "", ""]
        ]
    );
    let unused = ["3_typo.yaml", "2-a.yml~"].map(|name| scenario.folder.join(name));
    assert_eq!(scenario.unused_files, unused);
}

#[test]
fn written_null_removes_a_whole_section_and_a_blank_key_does_not() {
    let text = format!("{}binaryData:\ndata: null\n", map("a"));

    let scenario = read(&[("00-a.yaml", &*text)], "-- op").unwrap().remove(0);

    let object = &scenario.steps[0].apply[0].value;
    assert_eq!(object.get("data"), Some(&serde_json::Value::Null));
    assert_eq!(object.get("binaryData"), None);
}

#[test]
fn all_problems_are_reported_at_once_with_file_and_line() {
    let step = format!(
        "\u{feff}# a comment\n---\n---\n{}---\n{STEP}commands:\n- background: true\n  script: ls\n",
        map("a")
    );
    let delete = format!("{STEP}delete:\n- apiVersion: v1\n  kind: Pod\n  metadata: {{ name: a }}");
    let files = [
        ("00-run.yaml", &*step.replace('\n', "\r\n")),
        ("01-delete.yaml", &delete),
        (
            "02-assert.yaml",
            "apiVersion: kuttl.dev/v1beta1\nkind: TestAssert\nassertAll: [x]",
        ),
        ("03-a.gotmpl.yaml", ""),
        ("04-assert.yaml", "apiVersion: v1\nkind: Pod\nkind: Secret"),
        (
            "05-self.yaml",
            &format!("{STEP}apply: [05-self.yaml, 'https://example.com/a']"),
        ),
        (
            "luthier.yaml",
            "instal: x\nhosts:\n  db:\n  - sendHex: abc\nfixed: [A:/status]",
        ),
    ];
    let error = read(&files, "-- op").err().unwrap();

    let expected = [
        "the scenario has 11 problems:",
        "luthier.yaml:1: instal: unknown field",
        "luthier.yaml:4: sendHex: \"abc\": expected pairs",
        "luthier.yaml:3: db: expected NAME:PORT",
        "luthier.yaml:5: fixed: ",
        "00-run.yaml:11: background: not supported",
        "01-delete.yaml:6: metadata: unknown field",
        "02-assert.yaml:3: assertAll: not supported",
        "03-a.gotmpl.yaml:1: templates are not supported",
        "04-assert.yaml:3: kind: given twice",
        "05-self.yaml:3: apply: \"https://example.com/a\": URLs are not supported",
        "05-self.yaml:1: this step already has a TestStep",
    ];
    for (line, start) in error.lines().zip(expected) {
        assert!(line.starts_with(start), "expected {start} in:\n{error}");
    }
}

#[test]
fn folder_with_an_object_of_chainsaw_is_refused_with_file_and_line() {
    let test = "# a test\napiVersion: chainsaw.kyverno.io/v1alpha1\nkind: Test";
    let step = map("a");
    for (steps, file, text, line) in [
        ("00-a.yaml", "chainsaw-test.yaml", test, 2),
        ("00-a.yaml", "chainsaw-test.yml", "[", 1),
        ("00-a.yaml", "renamed.yaml", test, 2),
        ("00-a.yaml", "01-test.yaml", test, 2),
        ("one/00-a.yaml", ".chainsaw.yaml", test, 2),
        ("one/00-a.yaml", "two/deep/chainsaw-test.yaml", test, 2),
    ] {
        let error = read(&[(steps, &step), (file, text)], "-- op")
            .err()
            .unwrap();
        assert!(
            error.starts_with(&format!("{file}:{line}: Chainsaw")),
            "{error}"
        );
    }

    let mixed = [("one/00-a.yaml", &*step), ("two/chainsaw-test.yaml", test)];
    assert_eq!(read(&mixed, "--test one -- op").unwrap().len(), 1);
}

#[test]
fn expression_of_chainsaw_is_refused_where_it_would_pass_unnoticed() {
    for fields in [
        "(replicas > `0`): true",
        "~.(items): {}",
        "list: [{ name: ($name) }]",
    ] {
        let object = format!(
            "apiVersion: example.com/v1\nkind: Site\nmetadata: {{ name: a }}\nspec:\n  {fields}"
        );
        let error = read(&[("00-errors.yaml", &object)], "-- op").err().unwrap();
        let is_placed = error.starts_with("00-errors.yaml:5: ");
        assert!(is_placed && error.contains("Chainsaw"), "{error}");
        for file in ["00-apply.yaml", "00-assert.yaml"] {
            assert!(read(&[(file, &object)], "-- op").is_ok());
        }
    }
}

#[test]
fn command_gets_the_namespace_unless_it_names_one() {
    let step = format!(
        "{STEP}commands:
- {{ command: 'ls $A', namespaced: true }}
- {{ command: 'ls -n x$NAMESPACE', namespaced: true }}
- script: ls $B"
    );
    let scenario = read(&[("00-a.yaml", &step)], "-n ns -e A=a -- op")
        .unwrap()
        .remove(0);

    let lines = Vec::from_iter(scenario.commands().map(|it| it.words.join(" ")));
    assert_eq!(lines, ["ls a --namespace ns", "ls -n xns", "sh -c ls $B"]);
}

#[test]
fn command_of_a_suite_starts_in_its_folder_and_has_the_default_namespace() {
    let suite = "kind: TestSuite\nnamespace: ns\ncommands: [command: ls $NAMESPACE]";
    let files = [("kuttl-test.yaml", suite), ("one/00-a.yaml", &map("a"))];
    let scenario = read(&files, "-- op").unwrap().remove(0);

    let command = &scenario.settings.commands[0];
    assert_eq!(command.words, ["ls", "default"]);
    assert_eq!(command.context.folder.join("one"), scenario.folder);
}

#[test]
fn command_that_cannot_be_honoured_is_refused_with_file_and_line() {
    for (kind, command, expected) in [
        (
            "TestStep",
            "command: ls, script: ls",
            "commands: expected either",
        ),
        (
            "TestStep",
            "script: ls, namespaced: true",
            "namespaced: not allowed",
        ),
        ("TestStep", "script: ls, output: x", "output: unknown field"),
        (
            "TestStep",
            "command: ls $HOME",
            "command: \"ls $HOME\": $HOME is not set",
        ),
        (
            "TestStep",
            "command: ./absent, ignoreFailure: true",
            "command: cannot find",
        ),
        (
            "TestAssert",
            "script: ls, ignoreFailure: true",
            "ignoreFailure: unknown field",
        ),
    ] {
        let step = format!(
            "{}commands:\n- {{ {command} }}",
            STEP.replace("TestStep", kind)
        );
        let error = read(&[("00-a.yaml", &step)], "-- op").err().unwrap();
        assert!(
            error.starts_with(&format!("00-a.yaml:4: {expected}")),
            "{error}"
        );
    }
}

#[test]
fn scenarios_of_a_suite_inherit_its_settings_and_share_one_rendering() {
    let suite = "kind: TestSuite\ntestDirs: [e2e]\ncrdDir: crds\ntimeout: 7\ndelete: success";
    let files = [
        ("kuttl-test.yaml", suite),
        ("crds/a.yaml", &map("installed")),
        (
            "e2e/luthier.yaml",
            "operator: { env: { A: 1.10, B: no, C: c } }",
        ),
        ("e2e/01-one/00-a.yaml", &map("a")),
        ("e2e/02-two/00-a.yaml", &map("a")),
        ("e2e/02-two/luthier.yaml", "timeout: 2m"),
    ];
    let all = read(&files, "-e C=flag -- op").unwrap();

    let timeouts = Vec::from_iter(all.iter().filter_map(|it| it.settings.timeout));
    assert_eq!(timeouts, [7, 120].map(Duration::from_secs));
    assert!(
        all[1]
            .settings
            .operator
            .env
            .values()
            .eq(["1.10", "no", "flag"])
    );
    assert!(std::sync::Arc::ptr_eq(
        &all[0].install[0],
        &all[1].install[0]
    ));
    assert_eq!(read(&files, "--test 02-two -- op").unwrap().len(), 1);
}

#[test]
fn deployment_is_chosen_by_program_account_or_flag_and_never_guessed() {
    let workload = deployment("web", "containers: [{ name: web }]");
    let first = deployment(
        "one",
        "serviceAccountName: a, containers: [{ name: proxy }, { name: manager }]",
    );
    let second = deployment(
        "two",
        "serviceAccountName: b, containers: [{ name: c, image: 'x/agent:1' }]",
    );
    let wrapped = deployment(
        "op",
        "containers: [{ name: c, command: [/bin/sh, -c, op] }]",
    );
    let all = format!("{workload}{first}{second}");

    for (text, rest, expected) in [
        (&workload, "-- op", "no workload"),
        (&format!("{workload}{first}"), "-- op", "one manager"),
        (&all, "-- bin/agent", "two c"),
        (
            &all,
            "-- op",
            "default/one, default/two; choose one with --deployment",
        ),
        (
            &all,
            "--deployment default/one --container proxy -- op",
            "one proxy",
        ),
        (
            &all,
            "--deployment one --container x -- op",
            "has the containers proxy, manager",
        ),
        (
            &all,
            "--deployment three -- op",
            "there is no Deployment \"three\"",
        ),
        (&all, "--deployment none -- op", "no workload"),
        (&wrapped, "-- op", "through `sh`"),
        (&wrapped, "-- op run", "op c"),
    ] {
        let chosen = match read(&[("00-a.yaml", text)], rest).map(|mut it| it.remove(0).workload) {
            Ok(Some(it)) => format!("{} {}", it.reference.name(), it.container),
            Ok(None) => "no workload".to_owned(),
            Err(why) => why,
        };
        assert!(chosen.contains(expected), "{rest}: {chosen}");
    }
}

#[test]
fn replay_command_keeps_the_setup_drops_the_limits_and_quotes_for_a_shell() {
    let flags = flags(
        "my tests",
        "-f a.yaml --budget 1m --junit r.xml -e A=$b --seed 7 -- ./op -v",
    );
    let hints = Hints::new("luthier", &flags, Path::new("my tests/one"));

    assert_eq!(
        hints.replay_command(&["it's late".to_owned()]),
        "luthier explore 'my tests' --test one --install a.yaml --env 'A=$b' --seed 7 \
         --replay 'it'\\''s late' -- ./op -v"
    );
}
