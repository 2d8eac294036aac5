//! Runs the clauses of the contract, and prints their results.

use crate::test_node::TestNode;
use luthier_runtime::{
    ContainerRuntime, ProcessRuntime,
    testing::{Fixture, ShellFixture, TestCase, TestResult, inject_fault, strict_test_cases},
};
use std::sync::Arc;

/// Prints a result in the format that `cargo xtask contract --table` parses.
pub(crate) fn print_result(implementation: &str, case: &TestCase, result: &TestResult) {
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
pub(crate) async fn assert_fault_is_detected(case: &TestCase, fixture: Arc<dyn Fixture>) {
    let result = case.check(inject_fault(fixture, case.lie)).await;
    let caught = matches!(result, TestResult::Failed(_));
    let (name, fault) = (case.name, case.lie);
    assert!(
        caught,
        "{name}: the fault {fault:?} was not detected: {result:?}"
    );
    eprintln!("CLAUSE ContainerRuntime | liar | caught | {name}");
}

pub(crate) async fn shell_fixture(node: &TestNode) -> Arc<dyn Fixture> {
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

/// Checks that each restriction is enforced, or rejected if the caller lacks the privileges.
pub(crate) async fn assert_process_runtime_passes() {
    let mut failed = Vec::new();
    for case in strict_test_cases() {
        let node = TestNode::new();
        let result = case.check(shell_fixture(&node).await).await;
        print_result("process", &case, &result);
        let is_skipped = case.level == "machine" && result == TestResult::NotClaimed;
        if result != TestResult::Passed && !is_skipped {
            failed.push((case.name, result));
        }
    }
    assert_eq!(failed, []);
}
