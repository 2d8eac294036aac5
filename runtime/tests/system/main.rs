//! The tests that need root or other programs.
#![allow(clippy::unwrap_used, reason = "tests")]

mod cdi;
#[path = "../host/clauses.rs"]
mod clauses;
mod daemons;
mod limits;
mod mounts;
mod pod_cgroups;
// These need nothing, but `unprivileged` runs them from this executable.
#[path = "../host/process.rs"]
mod process;
#[path = "../host/test_node.rs"]
mod test_node;
mod unprivileged;

use clauses::{assert_fault_is_detected, assert_process_runtime_passes, shell_fixture};
use luthier_runtime::testing::strict_test_cases;
use process::TestNode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process_runtime_keeps_the_contract_as_root() {
    luthier_lab::require::root();
    assert_process_runtime_passes().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_clause_of_the_contract_about_real_programs_catches_its_liar() {
    luthier_lab::require::root();
    for case in strict_test_cases() {
        // The runtimes for images have the liars of the level `machine`.
        if !matches!(case.level, "core" | "exec" | "machine") {
            let node = TestNode::new();
            assert_fault_is_detected(&case, shell_fixture(&node).await).await;
        }
    }
}
