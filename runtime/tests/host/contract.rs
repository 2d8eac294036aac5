//! Runs the contract tests against both runtimes of this crate, and against injected faults.

use crate::clauses::{assert_fault_is_detected, assert_process_runtime_passes, print_result};
use luthier_runtime::testing::{Fault, SimulatedFixture, TestResult, strict_test_cases, verify};
use std::sync::Arc;

#[tokio::test(start_paused = true)]
async fn simulated_runtime_passes_the_contract() {
    verify(|| Arc::new(SimulatedFixture::new(1)))
        .await
        .assert_passed();
    for case in strict_test_cases() {
        let result = case.check(Arc::new(SimulatedFixture::new(1))).await;
        print_result("simulated", &case, &result);
        let expected = match case.level {
            "machine" => TestResult::NotClaimed,
            _ => TestResult::Passed,
        };
        assert_eq!(result, expected, "{}", case.name);
    }
}

#[tokio::test(start_paused = true)]
async fn contract_tests_detect_faults_in_the_simulated_runtime() {
    for case in strict_test_cases() {
        // A log in memory has no descriptor that could stay on the old file
        if case.lie != Fault::OldLog && case.level != "machine" {
            assert_fault_is_detected(&case, Arc::new(SimulatedFixture::new(1))).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_runtime_keeps_the_contract() {
    assert_process_runtime_passes().await;
}
