//! `luthier explore` on built programs. Its sandbox needs namespaces.

mod project;

use crate::sandbox::built_program;
use luthier_lab::{Daemon, few_or_all, manual::block, require};
use std::{fs, os::unix::fs::symlink, path::Path, process::Command};
use tempfile::TempDir;

const SCENARIO: &str = "examples/custom-controller/scenario";
const CORRECT: &str = "target/debug/luthier-example-controller";
const CARELESS: &str = "target/debug/examples/careless";

/// A folder in which the examples and the programs have the paths that the manual uses.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        built_program("examples/careless");
        let programs = built_program("luthier-example-controller").with_file_name("");
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("");
        let dir = TempDir::new().unwrap();
        fs::create_dir(dir.path().join("target")).unwrap();
        symlink(programs, dir.path().join("target/debug")).unwrap();
        symlink(examples, dir.path().join("examples")).unwrap();
        Self(dir)
    }

    /// Creates one with kubectl in `bin`, where the commands of a step find it.
    fn with_kubectl() -> Self {
        let checkout = Self::new();
        let programs = checkout.0.path().join("bin");
        fs::create_dir(&programs).unwrap();
        symlink(require::program("kubectl"), programs.join("kubectl")).unwrap();
        checkout
    }

    fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("PATH=$PWD/target/debug:$PATH; exec 2>&1 {line}"),
        ]);
        shell.current_dir(self.0.path());
        shell
    }

    /// Runs a line that must exit with `code`, and returns its output.
    #[track_caller]
    fn run(&self, code: i32, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(code), "{line}\n{text}");
        text
    }

    fn file(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?} in:\n{text}");
}

/// Checks the lines of an excerpt, without its times and counts, which move with any change.
#[track_caller]
fn assert_has_excerpt(output: &str, excerpt: &str) {
    let words = |text: &str| text.replace(|it: char| it.is_ascii_digit() || it == ' ', "");
    for line in excerpt.lines().filter(|line| line.trim() != "...") {
        assert!(
            words(output).contains(&words(line)),
            "expected {line:?} in:\n{output}"
        );
    }
}

#[test]
fn manual_shows_the_files_of_the_example_scenario() {
    let checkout = Checkout::new();
    for file in block("explore-scenario").text.split("# ").skip(1) {
        let (name, text) = file.split_once('\n').unwrap();
        assert_eq!(
            checkout.read(&format!("{SCENARIO}/{name}")).trim(),
            text.trim()
        );
    }
}

#[test]
fn bug_of_the_manual_is_found_reported_as_junit_and_replayed_by_the_printed_command() {
    let checkout = Checkout::new();
    let limits = "--disturbances lost-response --max-findings 1";
    let search = block("explore-search").text;
    let output = checkout.run(
        1,
        &search.replace(" -- ", &format!(" {limits} --junit out/junit.xml -- ")),
    );
    assert_has_excerpt(&output, &block("explore-head").text);
    assert_has_excerpt(&output, &block("explore-finding").text);
    assert_has(&checkout.read("out/junit.xml"), "<failure message=");

    let mut lines = output.lines().map(str::trim);
    let replay = lines
        .find(|line| line.starts_with("luthier explore "))
        .unwrap();
    assert_has(&checkout.run(1, replay), "it still has the finalizers");
    let logged = replay.replace(" -- ", " --program-log out/log -- ");
    checkout.run(0, &logged.replace(CARELESS, CORRECT));
    assert_has(
        &checkout.read("out/log"),
        "[request] delete configmaps kube-public/default.shop: connection reset",
    );
}

#[test]
fn correct_operator_passes_with_the_settings_of_the_manual() {
    let checkout = Checkout::new();
    checkout.run(0, "cp -r examples/custom-controller copy");
    let settings = checkout.read("copy/scenario/luthier.yaml") + &block("explore-hosts").text;
    checkout.file("copy/scenario/luthier.yaml", &settings);

    let runs = few_or_all(20, 2000);
    let output = checkout.run(
        0,
        &format!("luthier explore copy/scenario --max-runs {runs} -- {CORRECT}"),
    );
    assert_has(&output, "findings: 0");
    // The progress lines before the report can also contain " 0 of " on a busy machine.
    let (_, effects) = output.split_once("runs that took effect:").unwrap();
    assert!(
        !effects.contains(" 0 of "),
        "a kind took no effect:\n{output}"
    );
}

#[test]
fn commands_of_the_manual_act_on_the_cluster_of_the_run() {
    let checkout = Checkout::with_kubectl();
    checkout.run(0, "cp -r examples/custom-controller copy");
    checkout.run(
        0,
        "rm copy/scenario/01-delete.yaml copy/scenario/01-errors.yaml",
    );
    checkout.file(
        "copy/scenario/01-scale.yaml",
        &block("explore-commands").text,
    );

    let limits = "--disturbances failed-request --max-runs 1 --program-log log";
    checkout.run(
        0,
        &format!("luthier explore copy/scenario {limits} -- {CORRECT}"),
    );

    assert_has(
        &checkout.read("log"),
        "command: deployment.apps/shop scaled",
    );
}

#[test]
fn command_gets_no_credentials_reaches_only_the_api_and_fails_with_its_line() {
    let checkout = Checkout::new();
    checkout.file("mine", "secret");
    checkout.file(
        "steps/00-run.yaml",
        r#"apiVersion: kuttl.dev/v1beta1
kind: TestStep
commands:
- { script: 'echo kept > $TMPDIR/note; sleep 60', timeout: 1, ignoreFailure: true }
- script: |
    echo "[$TOKEN$(cat ../mine)] $NAMESPACE $(cat $TMPDIR/note)"
    bash -c ': </dev/tcp/127.0.0.1/6443' || exit 7"#,
    );

    let user = "env TOKEN=secret KUBECONFIG=$PWD/mine";
    let output = checkout.run(
        2,
        &format!("{user} luthier explore steps --nodes 0 -- sleep 9999"),
    );

    assert_has(&output, "steps/00-run.yaml:5: `echo");
    assert_has(&output, "failed with exit status: 7");
    assert_has(&output, "[] default kept");
    assert_has(&output, "refused a connection to 127.0.0.1:6443");
}

#[test]
fn command_that_fails_in_a_disturbed_run_is_repeated_unless_it_has_written() {
    require::program("python3");
    let checkout = Checkout::with_kubectl();
    let step = |script: &str| {
        let step =
            format!("apiVersion: kuttl.dev/v1beta1\nkind: TestStep\ncommands:\n- script: {script}");
        checkout.file("steps/00-run.yaml", &step);
    };
    let operator = r#"
import http.client, time
while True:
    api = http.client.HTTPConnection("10.96.0.1")
    body, headers = '{"metadata": {"name": "page"}}', {"Content-Type": "application/json"}
    api.request("POST", "/api/v1/namespaces/default/configmaps", body, headers)
    time.sleep(99999 if api.getresponse().status == 201 else 5)"#;
    checkout.file("late.py", operator);
    checkout.file(
        "steps/00-assert.yaml",
        "{ apiVersion: v1, kind: ConfigMap, metadata: { name: page } }",
    );
    let line = "luthier explore steps --nodes 0 --replay 'operator: fail create configmaps #1' -- python3 late.py";

    step("kubectl get configmap page");
    assert_has(&checkout.run(0, line), "findings: 0");

    for hidden in [" || true", "\n  ignoreFailure: true"] {
        step(&format!("kubectl label configmap page a=b{hidden}"));
        assert_has(&checkout.run(2, line), "had another effect");
    }

    step("kubectl create configmap mine && kubectl get configmap page");
    assert_has(&checkout.run(2, line), "00-run.yaml:4 failed after a write");
}

/// A process whose user has no mapping can create no namespace. This one has no network either.
const UNPRIVILEGED: &str = "unshare --user --net";

#[test]
fn ci_job_of_the_manual_runs_without_namespaces_and_its_flag_is_named_by_the_refusal() {
    let checkout = Checkout::new();
    let job = block("explore-ci").text;
    let search = job.lines().find_map(|line| line.split_once("- luthier "));
    let search = format!("{UNPRIVILEGED} luthier {}", search.unwrap().1)
        .replace(
            "$CI_PIPELINE_IID",
            "1 --disturbances lost-response --max-findings 1",
        )
        .replace(CORRECT, CARELESS);

    let refusal = checkout.run(2, &search.replace("--no-sandbox", ""));
    assert_has(&refusal, "add --no-sandbox");

    let output = checkout.run(1, &search);
    assert_has(&output, "there is no sandbox");
    assert_has(&output, "--no-sandbox --replay");
    assert_has(&checkout.read("explore.xml"), "it still has the finalizers");
}

#[test]
fn program_in_real_time_without_the_sandbox_reaches_the_run_and_gets_no_variable_of_the_user() {
    let checkout = Checkout::with_kubectl();
    checkout.file(
        "steps/00-assert.yaml",
        "{ apiVersion: v1, kind: ConfigMap, metadata: { name: page } }",
    );
    let flags = "--nodes 0 --no-sandbox --time real --patience 2s --max-runs 0";
    let program = "sh -c 'bin/kubectl create configmap page$TOKEN; sleep 9999'";

    let line =
        format!("{UNPRIVILEGED} env TOKEN=secret luthier explore steps {flags} -- {program}");

    assert_has(&checkout.run(0, &line), "cannot resolve names");
}

#[test]
fn asserted_generation_is_exact_only_in_an_undisturbed_run() {
    let checkout = Checkout::new();
    checkout.run(0, "cp -r examples/custom-controller copy");
    let generation = |number: u32| {
        format!(
            "{{ apiVersion: example.luthier.dev/v1, kind: WebApp, \
             metadata: {{ name: shop, generation: {number} }} }}"
        )
    };
    let limits = "--disturbances spec-change --max-runs 1";
    let search = format!("luthier explore copy/scenario {limits} -- {CORRECT}");

    checkout.file("copy/scenario/00-assert-generation.yaml", &generation(1));
    checkout.file("copy/scenario/00-errors.yaml", &generation(2));
    assert_has(&checkout.run(0, &search), "findings: 0");

    checkout.file("copy/scenario/00-assert-generation.yaml", &generation(3));
    assert_has(&checkout.run(2, &search), "generation is 1, expected 3");
}

#[test]
fn program_gets_the_inputs_of_its_deployment_canned_replies_and_calls_of_its_webhook() {
    require::program("python3");
    let probe = "examples/cluster/tests/system/explore/probe";
    let line = format!("luthier explore {probe} -e GIVEN=flag --max-runs 0 -- {probe}.py");

    let output = Checkout::new().run(0, &line);

    assert_has(&output, "account:  ops/probe");
    assert_has(&output, "cloud.test:443: GET /v2");
}

#[test]
fn scenario_that_fails_undisturbed_exits_with_2_and_names_line_field_and_timeout() {
    let checkout = Checkout::new();
    checkout.file(
        "wrong/00-assert.yaml",
        "{ apiVersion: kuttl.dev/v1beta1, kind: TestAssert, timeout: 3 }\n---\n\
         { apiVersion: v1, kind: Namespace, metadata: { name: default }, status: { phase: Gone } }",
    );

    checkout.file("luthier.yaml", "nodes: 0");

    let output = checkout.run(2, &format!("luthier explore wrong --nodes 0 -- {CORRECT}"));

    assert_has(&output, "luthier.yaml is not read");
    assert_has(&output, "an administrator");
    assert_has(&output, "timed out after 3s");
    assert_has(
        &output,
        r#"00-assert.yaml:3: Namespace default: /status/phase is "Active""#,
    );
}

#[test]
fn search_in_which_no_disturbance_takes_effect_exits_with_2() {
    let checkout = Checkout::new();
    checkout.run(0, "cp -r examples/custom-controller copy");
    let policy = "{ apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy,
  metadata: { name: fixed }, spec: { validations: [expression: object.spec == oldObject.spec],
    matchConstraints: { resourceRules: [{ apiGroups: [example.luthier.dev], apiVersions: [v1],
      operations: [UPDATE], resources: [webapps] }] } } }
---
{ apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding,
  metadata: { name: fixed }, spec: { policyName: fixed, validationActions: [Deny] } }";
    checkout.file("copy/scenario/00-a-policy.yaml", policy);

    let limits = "--disturbances spec-change --max-runs 1";
    let output = checkout.run(
        2,
        &format!("luthier explore copy/scenario {limits} -- {CORRECT}"),
    );

    assert_has(&output, "no disturbance took effect");
}

#[test]
fn program_that_ends_at_once_exits_with_2_and_shows_its_output() {
    let checkout = Checkout::new();
    let program = "sh -c 'echo $((6 * 7)) flags; exit 1'";
    let line = format!("luthier explore {SCENARIO} --nodes 0 --program-log log -- {program}");

    let output = checkout.run(2, &line);

    assert_has(&output, "keeps ending before its first request");
    assert_has(&output, "42 flags");
    assert!(output.matches("42 flags").count() <= 2, "{output}");
    assert_has(&checkout.read("log"), "42 flags");
}

#[test]
fn output_is_reported_without_control_sequences_and_with_its_unfinished_line() {
    require::program("python3");
    let checkout = Checkout::new();
    checkout.file(
        "wrong/00-assert.yaml",
        "{ apiVersion: kuttl.dev/v1beta1, kind: TestAssert, timeout: 1 }\n---\n\
         { apiVersion: v1, kind: Namespace, metadata: { name: absent } }",
    );
    let script = r"
import os, time
os.write(1, b'\x1b[1;31mred\x1b(B\x1b[')
time.sleep(0.1)
os.write(1, b'm \x1b]8;;file:a\x1b\\link\x1b]8;;\x07\r\nwaiting\x1b[3')
time.sleep(9999)";
    checkout.file("colors.py", script);

    let output = checkout.run(
        2,
        "luthier explore wrong --nodes 0 --junit out.xml -- python3 colors.py",
    );

    for report in [output, checkout.read("out.xml")] {
        assert_has(&report, "operator: red link\n");
        assert_has(&report, "operator: waiting");
        assert!(!report.contains("operator: red\n"), "{report}");
        assert!(!report.contains(['\x1b', '\u{fffd}']), "{report}");
    }
}

#[test]
fn interrupted_search_fails_and_reports_every_scenario() {
    let checkout = Checkout::new();
    checkout.run(0, "cp -r examples/custom-controller copy");
    checkout.run(0, "cp -r copy/scenario copy/second");
    let command = checkout.command(&format!(
        "luthier explore copy --junit junit.xml -- {CORRECT}"
    ));
    let mut search = Daemon::start(command, &checkout.0.path().join("log"), "mode:").unwrap();

    search.signal("INT");

    assert!(!search.wait());
    let report = checkout.read("junit.xml");
    let errors = report.matches("<error message=\"Interrupted");
    assert_eq!(errors.count(), 2, "{report}");
}
