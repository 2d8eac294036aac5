//! Runs the contract tests against both runtimes of this crate, and against injected faults.

#![allow(clippy::unwrap_used, reason = "tests")]

mod support {
    pub(crate) mod test_node;
}

use luthier_runtime::{
    ContainerRuntime, ProcessRuntime,
    testing::{
        Fault, Fixture, ShellFixture, SimulatedFixture, TestCase, TestResult, check, inject_fault,
        test_cases, verify,
    },
};
use std::sync::Arc;
use support::test_node::TestNode;

fn failures(results: &[(TestCase, TestResult)]) -> Vec<String> {
    let failed = results.iter().filter_map(|(case, result)| match result {
        TestResult::Failed(why) => Some(format!("{}: {why}", case.name)),
        _ => None,
    });
    failed.collect()
}

/// Prints a result in the format that `cargo xtask contract --table` parses.
fn print_result(implementation: &str, case: &TestCase, result: &TestResult) {
    let result = match result {
        TestResult::Passed => "yes",
        TestResult::Failed(_) => "NO",
        TestResult::NotClaimed => "-",
    };
    eprintln!(
        "CLAUSE ContainerRuntime | {implementation} | {result} | {}",
        case.name
    );
}

/// Asserts that a test case fails once its fault is injected.
async fn assert_fault_is_detected(case: &TestCase, fixture: Arc<dyn Fixture>) {
    let result = case.check(inject_fault(fixture, case.lie)).await;
    let caught = matches!(result, TestResult::Failed(_));
    let (name, fault) = (case.name, case.lie);
    assert!(
        caught,
        "{name}: the fault {fault:?} was not detected: {result:?}"
    );
    eprintln!("CLAUSE ContainerRuntime | liar | caught | {name}");
}

fn count_run(results: &[(TestCase, TestResult)]) -> usize {
    let run = results.iter().filter(|(_, v)| *v != TestResult::NotClaimed);
    run.count()
}

#[tokio::test(start_paused = true)]
async fn simulated_runtime_passes_the_contract() {
    verify(|| Arc::new(SimulatedFixture::new(1)))
        .await
        .assert_passed();
    let results = check(|| Arc::new(SimulatedFixture::new(1))).await;
    for (case, result) in &results {
        print_result("simulated", case, result);
    }
    assert_eq!(failures(&results), [""; 0]);
    assert_eq!(count_run(&results), test_cases().len());
}

#[tokio::test(start_paused = true)]
async fn contract_tests_detect_faults_in_the_simulated_runtime() {
    for case in test_cases() {
        // A log in memory has no descriptor that could stay on the old file
        if case.lie != Fault::OldLog {
            assert_fault_is_detected(&case, Arc::new(SimulatedFixture::new(1))).await;
        }
    }
}

async fn shell_fixture(node: &TestNode) -> Arc<dyn Fixture> {
    let (env, options) = (node.env.clone(), node.options());
    let open = move || -> futures::future::BoxFuture<'static, _> {
        let (env, options) = (env.clone(), options.clone());
        Box::pin(async move {
            let runtime = ProcessRuntime::open(env, options).await?;
            Ok(Arc::new(runtime) as Arc<dyn ContainerRuntime>)
        })
    };
    let fixture = ShellFixture::new(node.env.clone(), "host:/bin/sh", node.logs(), open);
    Arc::new(fixture.await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_runtime_keeps_the_contract() {
    let mut failed = Vec::new();
    for case in test_cases() {
        let node = TestNode::new();
        let result = case.check(shell_fixture(&node).await).await;
        print_result("process", &case, &result);
        if result != TestResult::Passed {
            failed.push((case.name, result));
        }
    }
    assert_eq!(failed, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_clause_of_the_contract_about_real_programs_catches_its_liar() {
    for case in test_cases() {
        if !matches!(case.level, "core" | "exec") {
            let node = TestNode::new();
            assert_fault_is_detected(&case, shell_fixture(&node).await).await;
        }
    }
}
