//! Runs the contract tests against both runtimes of this crate, and against injected faults.

#![allow(clippy::unwrap_used, reason = "tests")]

mod support {
    pub(crate) mod clauses;
    pub(crate) mod test_node;
}

use luthier_runtime::testing::{
    Fault, SimulatedFixture, TestCase, TestResult, check, test_cases, verify,
};
use std::sync::Arc;
use support::{
    clauses::{assert_fault_is_detected, assert_process_runtime_passes, print_result},
    test_node::TestNode,
};

fn failures(results: &[(TestCase, TestResult)]) -> Vec<String> {
    let failed = results.iter().filter_map(|(case, result)| match result {
        TestResult::Failed(why) => Some(format!("{}: {why}", case.name)),
        _ => None,
    });
    failed.collect()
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_runtime_keeps_the_contract() {
    assert_process_runtime_passes().await;
}
